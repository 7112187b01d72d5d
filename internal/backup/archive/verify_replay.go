package archive

import (
	"fmt"
	"slices"

	"filippo.io/age"
	"github.com/cespare/xxhash/v2"
	"go.etcd.io/etcd/api/v3/authpb"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// replay is a store that is rebuilt from pieces. It keeps a checksum in place of each value.
type replay struct {
	identities []age.Identity
	builder    *mvcc.Builder
	sums       map[string]uint64 // by live key
	last       int64             // the position of the last entry
	pruned     int64             // that position when the old versions were last dropped
}

func newReplay(identities []age.Identity) *replay {
	return &replay{identities: identities, builder: mvcc.NewIndex().Edit(false), sums: map[string]uint64{}}
}

func (r *replay) index() *mvcc.Index { return r.builder.Index(drivers.End{Position: r.last}) }

// pruneEvery is the minimum number of entries that a replay applies before it drops the versions that are no longer live.
const pruneEvery = 1 << 18

// addLog applies a piece of the log.
func (r *replay) addLog(o *Object, p *Piece) error {
	if err := r.add(o, p); err != nil {
		return err
	}
	if r.last-r.pruned >= int64(max(pruneEvery, r.builder.Keys())) {
		r.pruned = r.last
		ix := r.index()
		keys, _ := ix.Prunable("", ix.Rev, -1)
		r.builder.Prune(keys, ix.Rev)
		r.builder.TakeGarbage()
	}
	return r.reached(o, p.ToRev)
}

// reached returns an error unless the store has the revision that an object names.
func (r *replay) reached(o *Object, rev int64) error {
	if got := r.index().Rev; got != rev {
		return bad(o, "its entries lead to revision %d instead of %d", got, rev)
	}
	return nil
}

// add applies the entries of a piece.
func (r *replay) add(o *Object, p *Piece) error {
	metas, err := r.decode(o, p, p.Metas, p.metas)
	if err != nil {
		return err
	}
	values, err := r.decode(o, p, p.Values, p.values)
	if err != nil {
		return err
	}
	c, err := parseMetas(o, &p.row, metas)
	if err != nil {
		return err
	}
	for i := range c.entries {
		r.last++
		c.entries[i].Position = r.last
		record, err := mvcc.Decode(&c.entries[i])
		if err != nil {
			return bad(o, "%w", err)
		}
		for _, change := range record.Changes {
			switch value := c.value(values, int64(i)); {
			case change.Tombstone():
				delete(r.sums, change.Key)
			case len(value) != int(change.Size):
				return bad(o, "the value of key %q at revision %d has %d bytes instead of %d", change.Key, change.Main, len(value), change.Size)
			default:
				r.sums[change.Key] = xxhash.Sum64(value)
			}
		}
	}
	if err := r.builder.Load(c.entries); err != nil {
		return bad(o, "%w", err)
	}
	return nil
}

func (r *replay) decode(o *Object, p *Piece, b block, stored []byte) ([]byte, error) {
	compressed, err := decrypt(o, &p.row, stored, r.identities)
	if err != nil {
		return nil, err
	}
	return inflate(o, b, compressed)
}

// differs names the first difference between the replay of the log and a base. It returns "" if they are the same store.
func (r *replay) differs(base *replay) string {
	a, b := r.index(), base.index()
	if a.Rev != b.Rev {
		return fmt.Sprintf("the log leads to revision %d", a.Rev)
	}
	for key, v := range a.Scan(mvcc.Everything, a.Rev) {
		other := b.Get(key, b.Rev)
		if other == nil {
			return fmt.Sprintf("the base lacks the key %q", key)
		}
		same := *other
		if same.Position = v.Position; same != *v || r.sums[key] != base.sums[key] {
			return fmt.Sprintf("the key %q differs", key)
		}
	}
	for key := range b.Scan(mvcc.Everything, b.Rev) {
		if _, ok := r.sums[key]; !ok {
			return fmt.Sprintf("only the base has the key %q", key)
		}
	}
	return metadataDiffer(a.Metadata(), b.Metadata())
}

func metadataDiffer(a, b *mvcc.Metadata) string {
	switch {
	case !slices.EqualFunc(a.Leases, b.Leases, func(a, b mvcc.Lease) bool { return a.ID == b.ID && a.TTL == b.TTL && a.Remaining == b.Remaining }):
		return "the leases differ"
	case !slices.EqualFunc(a.Users, b.Users, func(a, b *authpb.User) bool { return proto.Equal(a, b) }):
		return "the users differ"
	case !slices.EqualFunc(a.Roles, b.Roles, func(a, b *authpb.Role) bool { return proto.Equal(a, b) }):
		return "the roles differ"
	case a.AuthEnabled != b.AuthEnabled || a.AuthRev != b.AuthRev:
		return "the state of authentication differs"
	case !slices.EqualFunc(a.Alarms, b.Alarms, func(a, b mvcc.Alarm) bool { return a.Member == b.Member && a.Type == b.Type }):
		return "the alarms differ"
	case !slices.Equal(a.Quotas, b.Quotas):
		return "the quotas differ"
	}
	return ""
}

package restore

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"hash/maphash"
	"slices"

	"go.etcd.io/etcd/api/v3/authpb"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// A store that is restored from a continuous backup has this log:
//
//	the live keys, in revision order
//	a marker that raises the revision, and a compaction at that revision
//	leases, roles, users, authentication
//	the store's identity in the backup, and its lineage unless there are several members
//	the members of the new cluster
//
// The entries and batch IDs of several members depend only on the state at the moment, on the new revision and on the members. They do
// not depend on the objects that the state was read from. So members that restore separately get the same log.
//
// Alarms are left out. They name members and disks that are gone, and would make the new store refuse writes. A store above its quota
// raises NOSPACE again. A lease keeps the time of its last checkpoint, or gets all of its TTL, as after a change of leader.

// copier copies the live keys of a state to a new log.
type copier struct {
	*restoration
	state *source.State
	// These describe the index of the state. The copier does not keep the index itself, which takes most of a restore's memory.
	keys     keySum
	metadata *mvcc.Metadata
	lineage  *lineage.Lineage
	revision int64
}

func newCopier(r *restoration, state *source.State, ix *mvcc.Index) *copier {
	c := &copier{restoration: r, state: state, metadata: ix.Metadata(), lineage: ix.LoggedLineage(), revision: ix.Rev}
	for key, v := range ix.Scan(mvcc.Everything, ix.Rev) {
		c.keys.add(key, *v)
	}
	return c
}

// keySum is a checksum of keys and their versions, without positions. Their order does not matter.
type keySum struct {
	count int64
	hash  uint64
}

var keySeed = maphash.MakeSeed()

func (s *keySum) add(key string, v mvcc.Version) {
	type change struct {
		key string
		mvcc.Version
	}
	v.Position = 0
	s.count++
	s.hash += maphash.Comparable(keySeed, change{key, v})
}

func (r *restoration) copyLive(ctx context.Context, state *source.State, open opener) (end drivers.End, err error) {
	ix, err := r.count(ctx, state)
	if err != nil {
		return end, err
	}
	c := newCopier(r, state, ix)
	log, err := open(false)
	if err != nil {
		return end, err
	}
	end, err = c.write(ctx, log)
	if err = errors.Join(err, log.Close()); err != nil {
		return end, err
	}
	if log, err = open(true); err != nil {
		return end, err
	}
	return end, errors.Join(c.readBack(ctx, log, end), log.Close())
}

func (c *copier) progress(step string, done int64) {
	if total := c.keys.count; c.Progress != nil {
		c.Progress(step, min(done, total), total)
	}
}

func (c *copier) identity() mvcc.Identity {
	return mvcc.Identity{Store: uint64(cmp.Or(c.Store, c.state.Store)), Restored: c.Revision}
}

func (c *copier) write(ctx context.Context, log drivers.Log) (drivers.End, error) {
	o := Options{Members: c.members, Machine: c.machine, waive: c.waiver(c.state), pending: &c.pending}
	o.Progress = func(keys int64) { c.progress(stepWrite, keys) }
	w := &writer{ctx: ctx, log: log, o: o}
	r := mvcc.NewRestorer(c.Revision, w.add)
	var failed error // of the new log
	err := c.state.Live(ctx, func(key string, v *mvcc.Version, value []byte) error {
		w.rows++
		failed = r.Put(key, v, value)
		return failed
	})
	switch {
	case failed != nil:
		return drivers.End{}, failed
	case err != nil:
		return drivers.End{}, fmt.Errorf("%w: %w", ErrSource, err)
	}
	m := *c.metadata
	m.Alarms = nil
	if m.Standby.Active() {
		m.Standby = mvcc.Standby{} // the raised revision makes the copy a store of its own
	}
	for _, step := range []func() error{
		func() error { return r.Add(&mvcc.Row{Main: c.Revision}) },
		func() error { return r.Finish(&m) },
		func() error { return r.Identify(c.identity()) },
		func() error { return w.descend(r, c.lineage, c.revision, c.Revision) },
		w.members, w.flush,
	} {
		if err := step(); err != nil {
			return drivers.End{}, err
		}
	}
	return w.end, nil
}

// readBack decodes the new log, and compares it with the state. It computes the batch IDs again, which proves that every byte is as it
// was written.
func (c *copier) readBack(ctx context.Context, log drivers.Log, written drivers.End) error {
	rest, again, next := mvcc.NewIndex().Edit(false), &writer{}, int64(1)
	var keys keySum
	err := scan(ctx, log, true, func(entries []drivers.Entry) error {
		for i, e := range entries {
			if e.Position != next {
				return c.differs("position %d is missing", next)
			}
			next++
			r, err := mvcc.Decode(&e)
			if err == nil && len(r.Changes) == 0 {
				err = rest.Load(entries[i : i+1])
			}
			if err = cmp.Or(err, again.add(e)); err != nil {
				return err
			}
			for _, change := range r.Changes {
				keys.add(change.Key, change.Version)
			}
		}
		c.progress(stepReadBack, next)
		return nil
	})
	if err = errors.Join(err, again.flush()); err != nil {
		return err
	}
	stored, err := log.ReadIndex(ctx)
	if err != nil {
		return err
	}
	if again.end != written || stored.End != written {
		return c.differs("its entries differ from those that were written")
	}
	return c.compare(keys, rest.Index(written))
}

// compare compares the new log with the state. ix has everything but the keys.
func (c *copier) compare(keys keySum, ix *mvcc.Index) error {
	want, got := c.metadata, ix.Metadata()
	for _, what := range []struct {
		name string
		same bool
	}{
		{"the number of keys", keys.count == c.keys.count},
		{"the keys and their versions", keys.hash == c.keys.hash},
		{"the revision", ix.Rev == c.Revision && ix.Compact == c.Revision},
		{"leases", slices.EqualFunc(got.Leases, want.Leases, func(a, b mvcc.Lease) bool { return a.ID == b.ID && a.TTL == b.TTL && a.Remaining == b.Remaining })},
		{"quotas", slices.Equal(got.Quotas, want.Quotas)},
		{"users", slices.EqualFunc(got.Users, want.Users, func(a, b *authpb.User) bool { return proto.Equal(a, b) })},
		{"roles", slices.EqualFunc(got.Roles, want.Roles, func(a, b *authpb.Role) bool { return proto.Equal(a, b) })},
		{"authentication", got.AuthRev == want.AuthRev && got.AuthEnabled == want.AuthEnabled},
		{"the identity", ix.Identity() == c.identity()},
		{"members", sameMembers(ix, c.members)},
	} {
		if !what.same {
			return c.differs("%s", what.name)
		}
	}
	return nil
}

var errDiffersFromBackup = errors.New("what was restored differs from the backup: examine the disk and the memory")

func (*copier) differs(format string, args ...any) error {
	return fmt.Errorf("%w: %s", errDiffersFromBackup, fmt.Sprintf(format, args...))
}

package rewind

import (
	"cmp"
	"context"
	"crypto/sha256"
	"fmt"
	"slices"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/internal/backup/history"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// comparison makes a plan by comparing a backup or a snapshot with the keys that the cluster has now.
//
// The cluster may have been restored since, so a revision there says nothing about a revision here: only the values decide whether a
// key differs. Every value is read and checked before the first write. So a bad backup changes nothing.
type comparison struct {
	*Plan
	selected *history.Selection
	state    *source.State
	index    *mvcc.Index
	// foreign is set if the source seems to be of another store.
	foreign bool
	// keys has each selected key that the source or the cluster has, in key order.
	keys []*pastKey
}

// pastKey is a step with the data that the comparison needs.
type pastKey struct {
	*Step
	version *mvcc.Version // nil if the source lacks the key
	// digest is the hash of the current value. It is nil if the size or the lease already shows a difference.
	digest *[sha256.Size]byte
}

func (p *Plan) planFromSource(ctx context.Context) error {
	state, err := p.From.Open(ctx, p.To)
	if err != nil {
		return err
	}
	defer state.Close()
	state.NoSpill()
	for _, note := range state.Notes {
		p.Observer.Note(note)
	}
	return (&comparison{Plan: p, selected: p.Keys.Selection(), state: state}).run(ctx)
}

func (p *comparison) run(ctx context.Context) error {
	target, err := p.target()
	if err != nil {
		return err
	}
	if p.index, err = p.state.Index(ctx); err != nil {
		return err
	}
	if err := p.checkStore(ctx); err != nil {
		return err
	}
	if target.Current, err = p.listKeys(ctx); err != nil {
		return err
	}
	for _, step := range []func(context.Context) error{p.readCurrent, p.checkLeases, p.readPast, p.findTimes} {
		if err := step(ctx); err != nil {
			return err
		}
	}
	p.Observer.Begin(target)
	p.matched = len(p.keys) > 0
	for _, k := range p.keys {
		if !p.untouched(k) {
			p.add(k.Step)
		}
	}
	return nil
}

// target describes the moment, and records what names it exactly.
func (p *comparison) target() (Target, error) {
	t := Target{Revision: p.state.At.Revision, In: p.From.Noun}
	p.Summary.Revision = t.Revision
	if len(p.From.Histories) > 1 {
		p.Summary.Timeline = p.state.Timeline // another timeline may have the same revision
	}
	if !p.state.Timed {
		return t, nil
	}
	t.UnixMs = p.state.At.Time.UnixMilli()
	span, err := p.From.SpanOf(p.state)
	if err == nil && p.ToApply && p.To.Time.After(span.Last.Time) {
		err = fmt.Errorf("the backup may lack changes from before that time, so nothing was changed. To go back to its last moment, use %s", p.Summary.Flags())
	}
	return t, err
}

// untouched reports whether nobody has written the key since the moment. The plan does not mention such a key.
func (p *comparison) untouched(k *pastKey) bool {
	return k.Then == k.Now && (k.same || p.OnlyDeleted || k.Then == 0)
}

// checkLeases finds out which leases of the source still exist. The source does not say whether a lease has ended after the moment.
// So a lease with the same ID counts as the same lease only in the same store, and only if it was granted for the same time.
func (p *comparison) checkLeases(ctx context.Context) error {
	if err := p.listLeases(ctx); err != nil {
		return err
	}
	alive := map[int64]bool{}
	for _, k := range p.keys {
		if k.Lease == 0 || p.untouched(k) {
			continue
		}
		old := p.index.Lease(k.Lease)
		if _, known := alive[k.Lease]; !known && !p.foreign && old != nil && (!p.listed || p.leases[k.Lease]) {
			resp, err := pb.NewLeaseClient(p.conn).LeaseTimeToLive(ctx, &pb.LeaseTimeToLiveRequest{ID: k.Lease})
			if err != nil {
				return err
			}
			alive[k.Lease] = resp.TTL >= 0 && resp.GrantedTTL == old.TTL
		}
	}
	p.leases = alive
	return nil
}

// readPast reads the old values that must be compared or written. It reads them in the log's order, so that each block is read once.
func (p *comparison) readPast(ctx context.Context) error {
	written := func(k *pastKey) bool {
		action := p.actionFor(k.Step)
		return action == CreatedAgain || action == ChangedBack
	}
	var keys []*pastKey
	for _, k := range p.keys {
		if k.digest != nil || written(k) {
			keys = append(keys, k)
		}
	}
	slices.SortFunc(keys, func(a, b *pastKey) int { return cmp.Compare(a.version.Position, b.version.Position) })
	versions := make([]*mvcc.Version, len(keys))
	for i, k := range keys {
		versions[i] = k.version
	}
	return p.state.Values(ctx, versions, func(i int, value []byte) error {
		p.Observer.Progress("reading the "+p.From.Noun, int64(i), int64(len(keys)))
		k := keys[i]
		k.same = k.digest != nil && *k.digest == sha256.Sum256(value)
		k.inspect(value)
		if !p.ToApply || !written(k) {
			return nil
		}
		return p.spool.keep(k.Step, value)
	})
}

// findTimes sets the times of the old versions, as far as the source has them. It also notes a key that the last revision deleted.
func (p *comparison) findTimes(ctx context.Context) error {
	want := func(ev *mvcc.Event) bool {
		return (ev.Main > p.state.TimedAfter || ev.Main == p.state.At.Revision) && p.selected.Has(ev.Key)
	}
	return history.Changes(ctx, p.state, want, func(changes []history.Change) error {
		for _, c := range changes {
			if c.Tombstone() && c.Main == p.state.At.Revision {
				p.JustDeleted = cmp.Or(p.JustDeleted, c.Key)
			}
			if k := findKey(p.keys, c.Key); k != nil && k.Then == c.Main {
				k.UnixMs = c.Written
			}
		}
		return nil
	})
}

// findKey searches sorted keys. It returns nil if the key is not among them.
func findKey(keys []*pastKey, key string) *pastKey {
	if i, ok := slices.BinarySearchFunc(keys, key, func(k *pastKey, key string) int { return strings.Compare(string(k.Key), key) }); ok {
		return keys[i]
	}
	return nil
}

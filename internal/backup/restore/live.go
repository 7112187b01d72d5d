package restore

import (
	"cmp"
	"context"
	"fmt"
	"hash/maphash"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/node/datastore"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// liveCopy copies the live keys of a state, such as a moment of a continuous backup. The new log has:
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
type liveCopy struct {
	*restoration
	from origin
	// These describe the index of the state. The copy does not keep the index itself, which takes most of a restore's memory.
	keys     keySum
	metadata *mvcc.Metadata
}

func (r *restoration) copyLive(ctx context.Context, state *source.State, d *datastore.Draft) error {
	ix, err := r.count(ctx, state)
	if err != nil {
		return err
	}
	c := newLiveCopy(r, state, ix)
	return d.Fill(ctx,
		func(w *datastore.Writer) error { return c.write(ctx, w) },
		func(log *datastore.Reader) error { return c.compare(ctx, log) })
}

func newLiveCopy(r *restoration, state *source.State, ix *mvcc.Index) *liveCopy {
	c := &liveCopy{restoration: r, from: origin{state, ix.Rev, ix.LoggedLineage()}, metadata: ix.Metadata()}
	c.metadata.Alarms = nil
	if c.metadata.Standby.Active() {
		c.metadata.Standby = mvcc.Standby{} // the raised revision makes the copy a store of its own
	}
	for key, v := range ix.Scan(mvcc.Everything, ix.Rev) {
		c.keys.add(key, *v)
	}
	return c
}

func (c *liveCopy) identity() mvcc.Identity {
	return mvcc.Identity{Store: uint64(cmp.Or(c.Store, c.from.state.Store)), Restored: c.Revision}
}

func (c *liveCopy) write(ctx context.Context, w *datastore.Writer) error {
	var keys int64
	w.Sent = func() { c.progress(StepWrite, keys, c.keys.count) }
	to := mvcc.NewRestorer(c.Revision, w.Add)
	var failed error // of the new log
	err := c.from.state.Live(ctx, func(key string, v *mvcc.Version, value []byte) error {
		keys++
		failed = to.Put(key, v, value)
		return failed
	})
	switch {
	case failed != nil:
		return failed
	case err != nil:
		return fmt.Errorf("%w: %w", ErrSource, err)
	}

	if err := to.Add(&mvcc.Row{Main: c.Revision}); err != nil {
		return err
	}
	if err := to.Finish(c.metadata); err != nil {
		return err
	}
	if err := to.Identify(c.identity()); err != nil {
		return err
	}
	if err := c.addLineage(w, to, c.from); err != nil {
		return err
	}
	return c.addMembers(w)
}

// compare decodes the new log, and compares it with the state.
func (c *liveCopy) compare(ctx context.Context, log *datastore.Reader) error {
	var keys keySum
	rest := mvcc.NewIndex().Edit(false) // gets all but the keys
	log.Read = func() { c.progress(StepReadBack, keys.count, c.keys.count) }
	err := log.Entries(ctx, func(e *drivers.Entry) error {
		r, err := mvcc.Decode(e)
		if err == nil && len(r.Changes) == 0 {
			err = rest.Load([]drivers.Entry{*e})
		}
		for _, change := range r.Changes {
			keys.add(change.Key, change.Version)
		}
		return err
	})

	switch ix := rest.Index(drivers.End{}); {
	case err != nil:
		return err
	case keys.count != c.keys.count:
		return datastore.Differs("the number of keys")
	case keys.hash != c.keys.hash:
		return datastore.Differs("the keys and their versions")
	case ix.Identity() != c.identity():
		return datastore.Differs("the identity")
	default:
		return cmp.Or(compareRevisions(ix, c.Revision, c.Revision), c.compareMetadata(ix, c.metadata))
	}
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

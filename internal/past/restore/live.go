package restore

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"go.etcd.io/etcd/api/v3/authpb"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/past/source"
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
	state  *source.State
	source *mvcc.Index // the index of the state
}

func (r *restoration) copyLive(ctx context.Context, state *source.State, open opener) (end drivers.End, err error) {
	c := &copier{restoration: r, state: state}
	if c.source, err = r.count(ctx, state); err != nil {
		return end, err
	}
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
	ix, err := c.readBack(ctx, log, end)
	if err = errors.Join(err, log.Close()); err != nil {
		return end, err
	}
	return end, c.compare(ix)
}

func (c *copier) progress(step string, done int64) {
	if total := c.source.Keys(); c.Progress != nil {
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
	m := c.source.Metadata()
	m.Alarms = nil
	if m.Standby.Active() {
		m.Standby = mvcc.Standby{} // the raised revision makes the copy a store of its own
	}
	for _, step := range []func() error{
		func() error { return r.Add(&mvcc.Row{Main: c.Revision}) },
		func() error { return r.Finish(m) },
		func() error { return r.Identify(c.identity()) },
		func() error { return w.descend(r, c.source.LoggedLineage(), c.source.Rev, c.Revision) },
		w.members, w.flush,
	} {
		if err := step(); err != nil {
			return drivers.End{}, err
		}
	}
	return w.end, nil
}

// readBack loads the new log as a server would. It computes the batch IDs again, which proves that every byte is as it was written.
func (c *copier) readBack(ctx context.Context, log drivers.Log, written drivers.End) (*mvcc.Index, error) {
	loader, again, next := mvcc.NewLoader(), &writer{}, int64(1)
	err := scan(ctx, log, true, func(entries []drivers.Entry) error {
		for _, e := range entries {
			if e.Position != next {
				return c.differs("position %d is missing", next)
			}
			next++
			if err := again.add(e); err != nil {
				return err
			}
		}
		c.progress(stepReadBack, next)
		return loader.Load(entries)
	})
	if err = errors.Join(err, again.flush()); err != nil {
		return nil, err
	}
	stored, err := log.ReadIndex(ctx)
	if err != nil {
		return nil, err
	}
	if again.end != written || stored.End != written {
		return nil, c.differs("its entries differ from those that were written")
	}
	return loader.Finish(written), nil
}

// compare compares the index of the new log with that of the state.
func (c *copier) compare(ix *mvcc.Index) error {
	for key, want := range c.source.Scan(mvcc.Everything, c.source.Rev) {
		got := ix.Get(key, ix.Rev)
		if got == nil || withoutPosition(got) != withoutPosition(want) {
			return c.differs("the key %q", key)
		}
	}
	want, got := c.source.Metadata(), ix.Metadata()
	for _, what := range []struct {
		name string
		same bool
	}{
		{"the number of keys", ix.Keys() == c.source.Keys()},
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

func withoutPosition(v *mvcc.Version) mvcc.Version {
	bare := *v
	bare.Position = 0
	return bare
}

var errDiffersFromBackup = errors.New("what was restored differs from the backup: examine the disk and the memory")

func (*copier) differs(format string, args ...any) error {
	return fmt.Errorf("%w: %s", errDiffersFromBackup, fmt.Sprintf(format, args...))
}

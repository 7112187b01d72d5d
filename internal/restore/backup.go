package restore

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"slices"

	"go.etcd.io/etcd/api/v3/authpb"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/backup"
	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/raft"
	"github.com/keelson-io/keelson/internal/archive"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// A store that is restored from a continuous backup has this log:
//
//	the live keys, in revision order
//	a marker that raises the revision, and a compaction at that revision
//	leases, roles, users, authentication
//	the store's identity in the backup
//	the members of the new cluster
//
// The entries and batch IDs depend only on the state at the moment, on the new revision and on the members. They do not depend on the
// objects that the state was read from. So members that restore separately get the same log.
//
// Alarms are left out. They name members and disks that are gone, and would make the new store refuse writes. A store above its quota
// raises NOSPACE again. A lease keeps the time of its last checkpoint, or gets all of its TTL, as after a change of leader.

// ErrBackup marks the errors of reading the backup, as opposed to those of writing the store.
var ErrBackup = errors.New("read the backup")

// Backup is a moment of a continuous backup, to be restored.
type Backup struct {
	// Open opens the moment. It is called again if other objects can replace a bad or a merged one. Restore closes the View.
	Open func() (*archive.View, error)
	// Revision is the revision of the new store. It must be above that of the moment.
	Revision int64
	// Store is the new store's ID in its own backup. If it is 0, the new store continues the backup that it comes from.
	Store archive.StoreID
	// Progress is called periodically with the number of keys that a step has done. Optional.
	Progress func(step string, done, total int64)
	// Confirm is called when the new store is verified. An error keeps the store from being moved into place. Optional.
	Confirm func() error
}

// Restored describes a store that was made from a backup.
type Restored struct {
	Store        archive.StoreID
	Timeline     archive.TimelineID
	At           archive.Point
	Keys, Leases int64
	// Alarms is the number of alarms that were left out.
	Alarms int
}

// Patiently returns the context for a server's restore. Its reads outlast an outage of the bucket, and log what they wait for.
func Patiently(ctx context.Context, logger *slog.Logger) context.Context {
	return backup.WithWarnings(backup.WithPatience(ctx), func(err error) { logger.Warn(err.Error()) })
}

// attempts is how often Restore opens the moment at most.
const attempts = 4

// Restore makes a store from b, as Dir and Database do from a file. It never writes to the backup.
func (s Site) Restore(ctx context.Context, b Backup) (Restored, error) {
	for attempt := 1; ; attempt++ {
		c := &copier{Backup: b}
		err := s.restore(ctx, c)
		if err == nil {
			return c.restored, nil
		}
		bad, _ := errors.AsType[*archive.BadObjectError](err)
		if bad == nil || c.view == nil || attempt == attempts || !bad.Retry && !errors.Is(bad, fs.ErrNotExist) {
			return Restored{}, err
		}
	}
}

func (s Site) restore(ctx context.Context, c *copier) error {
	fill := func(open opener) (drivers.End, error) { return c.run(ctx, open) }
	if s.Flags.Datastore != "" {
		return s.toDatabase(ctx, fill)
	}
	return toDir(ctx, s.Flags, s.lock, func(work *config.Options, founders *mvcc.Bootstrap, id raft.Identity) error {
		c.members = founders
		m := member{opts: work, id: id, logger: s.Logger}
		// A single server that creates its Raft log later would ignore --wal-dir.
		if len(founders.Members) > 1 || work.WALDir != "" {
			m.voters = founders.Members
		}
		return m.write(ctx, fill)
	})
}

// copier copies a view to a new log.
type copier struct {
	Backup
	members  *mvcc.Bootstrap // nil on Postgres
	view     *archive.View
	source   *mvcc.Index // the index of the view
	restored Restored
}

func (c *copier) run(ctx context.Context, open opener) (end drivers.End, err error) {
	if c.view, err = c.Open(); err != nil {
		return end, fmt.Errorf("%w: %w", ErrBackup, err)
	}
	defer c.view.Close()
	if c.Revision <= c.view.At.Revision {
		return end, fmt.Errorf("the new revision %d is not above the restored revision %d", c.Revision, c.view.At.Revision)
	}
	if c.source, err = c.view.Index(ctx); err != nil {
		return end, fmt.Errorf("%w: %w", ErrBackup, err)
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
	if err = errors.Join(err, log.Close()); err == nil {
		err = c.compare(ix)
	}
	if err == nil && c.Confirm != nil {
		err = c.Confirm()
	}
	c.restored = Restored{
		Store: c.view.Store, Timeline: c.view.Timeline, At: c.view.At,
		Keys: c.source.Keys(), Leases: int64(len(c.source.Metadata().Leases)), Alarms: len(c.source.Alarms()),
	}
	return end, err
}

func (c *copier) progress(step string, done int64) {
	if total := c.source.Keys(); c.Progress != nil {
		c.Progress(step, min(done, total), total)
	}
}

func (c *copier) identity() mvcc.Identity {
	return mvcc.Identity{Store: uint64(cmp.Or(c.Store, c.view.Store)), Restored: c.Revision}
}

func (c *copier) write(ctx context.Context, log drivers.Log) (drivers.End, error) {
	w := &writer{ctx: ctx, log: log, o: Options{Members: c.members, Progress: func(keys int64) { c.progress("restoring", keys) }}}
	r := mvcc.NewRestorer(c.Revision, w.add)
	var failed error // of the new log
	err := c.view.Live(ctx, c.source, func(key string, v *mvcc.Version, value []byte) error {
		w.rows++
		failed = r.Put(key, v, value)
		return failed
	})
	switch {
	case failed != nil:
		return drivers.End{}, failed
	case err != nil:
		return drivers.End{}, fmt.Errorf("%w: %w", ErrBackup, err)
	}
	m := c.source.Metadata()
	m.Alarms = nil
	for _, step := range []func() error{
		func() error { return r.Add(&mvcc.Row{Main: c.Revision}) },
		func() error { return r.Finish(m) },
		func() error { return r.Identify(c.identity()) },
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
	b, again, next := mvcc.NewIndex().Edit(false), &writer{}, int64(1)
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
		c.progress("reading back", next)
		return b.Load(entries)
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
	b.Settle()
	return b.Index(written), nil
}

// compare compares the index of the new log with that of the view.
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

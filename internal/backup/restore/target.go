package restore

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"syscall"

	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/node/datadir"
	"github.com/keelson-io/keelson/internal/node/datastore"
	"github.com/keelson-io/keelson/server/config"
)

// Target is where a server keeps its store: a data directory with its --wal-dir, or a schema in Postgres.
type Target struct {
	Flags *config.Options
	// Database configures the connections to the database.
	Database datastore.Tuning
	Logger   *slog.Logger
	// AtStart is set by the server itself. Its directories then need not be empty: it is enough that they hold no store.
	AtStart bool

	old *Aside // set by Replace and Vacate
}

// Schema returns the destination in a database. Flags.Datastore must be set.
func (s Target) Schema() datastore.Schema {
	return datastore.SchemaOf(s.Flags, s.Database, s.Logger)
}

// ErrHasData means that a store has appeared since Target.HasData said no.
var ErrHasData = errors.New("the server has data")

// HasData reports whether a server that starts here finds a store, or a part of one. If it returns false, a server would begin an empty
// store. It creates nothing, and does not count the files of a killed restore.
func (s Target) HasData(ctx context.Context) (bool, error) {
	if s.Flags.Datastore != "" {
		return s.Schema().Exists(ctx)
	}
	t, err := resolveDirs(s.Flags)
	if err != nil {
		return false, err
	}
	if err = t.noStore(); errors.Is(err, ErrHasData) {
		return true, nil
	}
	return false, err
}

// noStore returns ErrHasData if the directories hold a database or a Raft log. Other files do not count.
func (t *resolvedDirs) noStore() error {
	dirs := datadir.Dirs{DataDir: t.data, WALDir: t.wal}
	if hasOrphanedWAL(t.data, t.wal) {
		dirs.WALDir = ""
	}
	c, err := dirs.Inspect()
	if err == nil && !c.Has(datadir.Database) {
		err = datadir.CheckForeign(t.opts.DataDir)
	}
	if err == nil && (c.Has(datadir.Database) || c.Has(datadir.RaftLog)) {
		return ErrHasData
	}
	return err
}

// lock locks the member's directories, and checks that they can take a new store.
func (s Target) lock() (*lockedDirs, error) {
	switch {
	case s.old != nil: // the store that is there will be set aside
		return lockDirs(s.Flags, func(*resolvedDirs) error { return nil })
	case !s.AtStart:
		return lockDirs(s.Flags, (*resolvedDirs).vacant)
	}
	d, err := lockDirs(s.Flags, (*resolvedDirs).noStore)
	if err != nil {
		return nil, err
	}
	if err := s.makeRoom(d); err != nil {
		d.release()
		return nil, err
	}
	return d, nil
}

// makeRoom frees the names that the new store needs. A directory "member" without a store is removed if it is empty, and else renamed.
func (s Target) makeRoom(d *lockedDirs) error {
	if d.wal != nil {
		_ = syscall.Rmdir(d.wal.path(datadir.Raft))
	}
	if err := datastore.Dirs(s.Flags).RemoveStrayFiles(); err != nil {
		return err
	}
	old := d.data.path(datadir.Member)
	if err := syscall.Rmdir(old); err == nil || errors.Is(err, syscall.ENOENT) {
		return nil
	}
	aside := old + s.Flags.Machine.Now().UTC().Format(".before-restore-20060102-150405")
	if err := disk.RenameFile(old, aside); err != nil {
		return fmt.Errorf("%s holds no store, and is in the way of the restore: %w", old, err)
	}
	s.Logger.Warn("the directory member held files, but no store. It was renamed; you may remove it", "kept", aside)
	return nil
}

// Clear removes what a killed restore has left. It returns ErrBusy or datastore.ErrBusy if a restore is running.
func (s Target) Clear(ctx context.Context) error {
	if s.Flags.Datastore != "" {
		return s.Schema().RemoveDraft(ctx)
	}
	d, err := lockDirs(s.Flags, (*resolvedDirs).noStore)
	if err == nil {
		d.release()
	}
	return err
}

// CheckVacant returns an error if a restore would find data in its way. It changes nothing.
func (s Target) CheckVacant(ctx context.Context) error {
	switch {
	case s.Flags.Datastore == "":
		return Vacant(s.Flags)
	case s.Flags.InMemory():
		return datastore.ErrInMemory
	}
	has, err := s.HasData(ctx)
	if has {
		return datastore.ErrExists
	}
	return err
}

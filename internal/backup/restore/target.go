package restore

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/datastore"
	"github.com/keelson-io/keelson/sqllog/mvcc"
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

// ErrDisplaced means that the old store was set aside, and could not be put back after a failure.
var ErrDisplaced = errors.New("the old data could not be put back")

// Aside is where a store is kept that had to make room. Only the store moves: the directories themselves may be mount points, and may
// have other files.
type Aside struct {
	// Label is part of the new directories' names, such as "before-restore-20270102-150405".
	Label string
	// Dirs is set to the directories that have the old store: that of the data, and then that of --wal-dir.
	Dirs []string

	moved []renaming
}

type renaming struct{ from, to string }

// Replace is like Restore, for directories that may hold a store. That store stays in place until the new one is verified, and is then
// set aside. After an error it is in place again, unless the error is ErrDisplaced or ErrUnsynced. After a kill between the renames, the
// directory "restoring" keeps a server from beginning empty.
func (s Target) Replace(ctx context.Context, request Request, old *Aside) (Result, error) {
	s.old = old
	result, err := s.Restore(ctx, request)
	if err != nil && !errors.Is(err, ErrUnsynced) {
		err = errors.Join(err, old.putBack())
	}
	return result, err
}

// Vacate sets the store aside, so that the server starts empty. After an error the store is in place, unless the error is ErrDisplaced.
func (s Target) Vacate(old *Aside) error {
	s.old = old
	d, err := s.lock()
	if err != nil {
		return err
	}
	defer d.release()
	if err = s.setAside(); err != nil {
		err = errors.Join(err, old.putBack())
	}
	return d.finish(err)
}

// setAside moves the member directory first. A server does not start on the Raft log that a kill then leaves.
func (s Target) setAside() error {
	t, err := resolveDirs(s.Flags)
	if err != nil {
		return err
	}
	switch lock, err := datastore.LockDir(datadir.Database.In(t.data), s.Logger); {
	case errors.Is(err, drivers.ErrLocked):
		return err
	case err == nil: // a database that cannot be opened is moved all the same
		defer lock.Close()
	}
	if err := s.old.take(t.data, func(name string) bool { return name == datadir.Member }); err != nil || t.wal == "" {
		return err
	}
	return s.old.take(t.wal, func(name string) bool { return strings.HasPrefix(name, datadir.Raft) })
}

// take moves the entries of dir that belong to the store.
func (a *Aside) take(dir string, ofStore func(name string) bool) error {
	entries, err := os.ReadDir(dir)
	entries = slices.DeleteFunc(entries, func(e fs.DirEntry) bool { return !ofStore(e.Name()) })
	if err != nil || len(entries) == 0 {
		return err
	}
	to, err := a.makeDir(dir)
	if err != nil {
		return fmt.Errorf("set the old data aside: %w", err)
	}
	a.Dirs = append(a.Dirs, to)
	for _, e := range entries {
		r := renaming{filepath.Join(dir, e.Name()), filepath.Join(to, e.Name())}
		if err := disk.RenameFile(r.from, r.to); err != nil {
			return fmt.Errorf("set the old data aside: %w", err)
		}
		a.moved = append(a.moved, r)
	}
	return errors.Join(disk.SyncStrictly(to), disk.SyncStrictly(dir))
}

// makeDir makes a directory beside dir. It stays inside dir if nothing can be renamed out of it, as with a mount point.
func (a *Aside) makeDir(dir string) (string, error) {
	for n, label := 2, a.Label; ; n, label = n+1, fmt.Sprintf("%s-%d", a.Label, n) {
		within, beside := filepath.Join(dir, label), dir+"."+label
		if slices.ContainsFunc([]string{within, beside}, func(path string) bool { _, err := os.Lstat(path); return err == nil }) {
			continue
		}
		if err := disk.MkdirSynced(within); err != nil {
			return "", err
		}
		if err := disk.RenameFile(within, beside); err != nil {
			return within, nil
		}
		return beside, disk.SyncDirectory(filepath.Dir(beside))
	}
}

func (a *Aside) putBack() error {
	for len(a.moved) > 0 {
		last := a.moved[len(a.moved)-1]
		if err := datadir.Rename(last.to, last.from); err != nil {
			var steps []string
			for _, r := range slices.Backward(a.moved) {
				steps = append(steps, r.to+" to "+r.from)
			}
			return fmt.Errorf("%w (%w). To go back, move %s", ErrDisplaced, err, strings.Join(steps, ", and "))
		}
		a.moved = a.moved[:len(a.moved)-1]
	}
	for _, dir := range a.Dirs {
		_ = os.Remove(dir) // only if empty
	}
	a.Dirs = nil
	return nil
}

// Present describes the store that a stopped server has.
type Present struct {
	Revision int64
	Members  int
	HasAuth  bool
}

// Look reads the store in a data directory. The result is zero if there is no database.
func (s Target) Look(ctx context.Context) (Present, error) {
	if there, err := datadir.Exists(datadir.Database.In(s.Flags.DataDir)); s.Flags.Datastore != "" || !there {
		return Present{}, err
	}
	log, err := datastore.OpenDatabase(ctx, *s.Flags, s.Logger, true)
	if err != nil {
		return Present{}, err
	}
	defer log.Close()
	loader := mvcc.NewLoader()
	if err := log.Scan(ctx, drivers.ScanOptions{}, loader.LoadLean); err != nil {
		return Present{}, err
	}
	ix := loader.Finish(drivers.End{})
	return Present{Revision: ix.Rev, Members: len(ix.Members()), HasAuth: ix.AuthEnabled()}, nil
}

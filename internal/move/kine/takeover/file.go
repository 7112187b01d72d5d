package takeover

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"syscall"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/sqlite"
	"github.com/keelson-io/keelson/internal/base/owner"
	"github.com/keelson-io/keelson/internal/base/syncdir"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/move/kine/kinetable"
	"github.com/keelson-io/keelson/internal/node/datadir"
)

// Suffix is appended to the path of kine's file to get the path of Keelson's data directory.
const Suffix = ".keelson"

// openFile takes the takeover lock, then opens kine's file. The order matters: a server that waited for the lock with the file
// open would be mistaken for a running kine.
func (s *tableAndStore) openFile(ctx context.Context) (done func(), err error) {
	unlock, err := s.lockFile(ctx)
	if err != nil {
		return nil, err
	}
	if s.table, err = kinetable.OpenFile(ctx, s.File); err != nil {
		unlock()
		return nil, err
	}
	return func() {
		s.table.Close()
		unlock()
	}, nil
}

// lockFile finds kine's file and the place of the store, and takes the takeover lock.
func (s *tableAndStore) lockFile(ctx context.Context) (unlock func(), err error) {
	if s.File, err = s.findFile(); err != nil {
		return nil, err
	}
	s.store = directory{s.File + Suffix, s.Logger}
	lockPath := s.File + Suffix + ".lock"
	if _, err := os.Stat(lockPath); s.DryRun && errors.Is(err, fs.ErrNotExist) { // nobody holds the lock, and a dry run leaves no file
		return func() {}, nil
	}
	lock, err := owner.OpenFile(lockPath, os.O_CREATE|os.O_RDWR, 0o600)
	if err != nil {
		return nil, errors.Join(err, s.checkMount())
	}
	// The lock file gets the same owner as kine's file. Otherwise running as root would leave a lock file that the server cannot open.
	_ = owner.Match(lockPath, filepath.Base(s.File)) // only root can do that, and only root needs to
	err = s.await(ctx, otherServer, func() (bool, error) {
		err := syscall.Flock(int(lock.Fd()), syscall.LOCK_EX|syscall.LOCK_NB)
		if errors.Is(err, syscall.EWOULDBLOCK) {
			return false, nil
		}
		return true, err
	})
	if err != nil {
		return nil, errors.Join(err, lock.Close())
	}
	return func() { lock.Close() }, nil
}

// findFile returns the absolute path of kine's file, without symlinks. So different paths to the same file select the same store.
func (s *tableAndStore) findFile() (string, error) {
	path, err := filepath.Abs(s.File)
	if err != nil {
		return "", err
	}
	// Look for the store before looking for kine's file. Another server may be creating both right now, and it creates the file first.
	// So if the store exists here but the file is missing below, the file was really removed.
	_, noStore := os.Stat(path + Suffix)
	if _, err := os.Stat(path); errors.Is(err, fs.ErrNotExist) {
		switch {
		case noStore == nil:
			// Fail, because it is unclear why the user removed kine's file: to start with an empty store, or only to clean up.
			return "", fmt.Errorf("%s is missing, but Keelson's data is in %s. To keep that data, create an empty %[1]s. To begin with an empty store, move %[2]s away", path, path+Suffix)
		case s.IfThere:
			return "", err
		}
		if err := syncdir.MkdirAll(filepath.Dir(path)); err != nil {
			return "", err
		}
		f, err := owner.OpenFile(path, os.O_CREATE|os.O_RDWR, 0o600)
		if err != nil {
			return "", err
		}
		if err := errors.Join(f.Close(), syncdir.Sync(filepath.Dir(path))); err != nil {
			return "", err
		}
	}
	return filepath.EvalSymlinks(path)
}

// directory is a store in a data directory.
type directory struct {
	path   string
	logger *slog.Logger
}

func (d directory) name() string { return d.path }

func (d directory) database() string { return datadir.Database.In(d.path) }

func (d directory) exists(context.Context) (bool, error) {
	_, err := os.Stat(d.database())
	if errors.Is(err, fs.ErrNotExist) {
		return false, nil
	}
	return err == nil, err
}

func (d directory) create(ctx context.Context, fill func(opener) error) error {
	work := d.path + ".new"
	if err := os.RemoveAll(work); err != nil { // a crash may have left this directory
		return err
	}
	defer os.RemoveAll(work)
	path, err := datadir.DatabasePath(work)
	if err != nil {
		return err
	}
	err = fill(func(readOnly bool) (draft, error) {
		return openLog(ctx, sqlite.Options{Path: path, Logger: d.logger, ReadOnly: readOnly, Lazy: true}) // Close writes the data to disk
	})
	if err = errors.Join(err, syncdir.Strict(filepath.Dir(path)), syncdir.Strict(work)); err != nil {
		return err
	}
	_ = syscall.Rmdir(d.path) // removes only an empty directory
	return datadir.Rename(work, d.path)
}

// lock holds the database open, so that no server starts on it. It also succeeds if the file is damaged: the user must always be able to
// go back to kine.
func (d directory) lock(ctx context.Context) (unlock func(), _ error) {
	log, err := openLog(ctx, sqlite.Options{Path: d.database(), Logger: d.logger, ReadOnly: true})
	switch {
	case err == nil:
		return func() { log.Close() }, nil
	case errors.Is(err, drivers.ErrLocked), errors.Is(err, fs.ErrPermission), ctx.Err() != nil:
		return nil, err
	}
	return func() {}, nil
}

func (d directory) setAside(ctx context.Context) (string, error) {
	unlock, err := d.lock(ctx)
	if err != nil {
		return "", err
	}
	defer unlock()
	aside, err := datedName(d.path, releasedSuffix, func(name string) (bool, error) { return directory{path: name}.exists(ctx) })
	if err != nil {
		return "", err
	}
	return aside, datadir.Rename(d.path, aside)
}

var lockBackoff = wait.Backoff{First: time.Millisecond, Max: 2 * time.Second}

// openLog opens the log, and retries for about two seconds if the log is locked. The lock may outlive Close: a forked child of this
// process inherits the lock, and holds it until exec.
func openLog(ctx context.Context, o sqlite.Options) (draft, error) {
	for attempt := 1; ; attempt++ {
		log, err := sqlite.Open(ctx, o)
		pause := lockBackoff.Pause(attempt)
		if !errors.Is(err, drivers.ErrLocked) || pause == lockBackoff.Max {
			return log, err
		}
		if !wait.Sleep(ctx, pause) {
			return nil, ctx.Err()
		}
	}
}

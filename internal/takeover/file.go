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
	"github.com/keelson-io/keelson/internal/kinetable"
	"github.com/keelson-io/keelson/internal/syncdir"
	"github.com/keelson-io/keelson/server"
)

// Suffix turns the name of kine's file into the name of Keelson's data directory.
const Suffix = ".keelson"

// openFile takes the lock first. So a waiting server does not have kine's file open, and is not taken for a kine.
func (s *site) openFile(ctx context.Context) (done func(), err error) {
	if s.File, err = s.findFile(); err != nil {
		return nil, err
	}
	s.store = directory{s.File + Suffix, s.Logger}
	lock, err := os.OpenFile(s.File+Suffix+".lock", os.O_CREATE|os.O_RDWR, 0o600)
	if err != nil {
		return nil, err
	}
	// A lock file that root leaves must not keep the server's user out.
	if info, err := os.Stat(s.File); err == nil {
		_ = lock.Chown(int(info.Sys().(*syscall.Stat_t).Uid), -1)
	}
	err = s.await(ctx, otherServer, func() (bool, error) {
		err := syscall.Flock(int(lock.Fd()), syscall.LOCK_EX|syscall.LOCK_NB)
		if errors.Is(err, syscall.EWOULDBLOCK) {
			return false, nil
		}
		return true, err
	})
	if err == nil {
		s.table, err = kinetable.OpenFile(ctx, s.File)
	}
	if err != nil {
		return nil, errors.Join(err, lock.Close())
	}
	return func() {
		s.table.Close()
		lock.Close()
	}, nil
}

// findFile returns the absolute path of kine's file, without symlinks. So all names of one file lead to one store.
func (s *site) findFile() (string, error) {
	path, err := filepath.Abs(s.File)
	if err != nil {
		return "", err
	}
	_, noStore := os.Stat(path + Suffix) // before the file, which another server creates first
	if _, err := os.Stat(path); errors.Is(err, fs.ErrNotExist) {
		switch {
		case noStore == nil:
			// Users of kine remove its file to begin anew. Users of Keelson may remove it because it is old.
			return "", fmt.Errorf("%s is missing, but Keelson's data are in %s. To keep them, create an empty %[1]s. To begin with an empty store, move %[2]s away", path, path+Suffix)
		case s.IfThere:
			return "", err
		}
		if _, err := os.Stat(directory{path: filepath.Dir(path)}.database()); err == nil {
			return "", fmt.Errorf("%s is a data directory of Keelson: serve it with keelson --data-dir, or choose another directory", filepath.Dir(path))
		}
		if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
			return "", err
		}
		f, err := os.OpenFile(path, os.O_CREATE|os.O_RDWR, 0o600)
		if err != nil {
			return "", err
		}
		if err := errors.Join(f.Close(), syncdir.Strict(filepath.Dir(filepath.Dir(path)))); err != nil {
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

func (d directory) database() string { return filepath.Join(d.path, "member", "keelson.db") }

func (d directory) exists(context.Context) (bool, error) {
	_, err := os.Stat(d.database())
	if errors.Is(err, fs.ErrNotExist) {
		return false, nil
	}
	return err == nil, err
}

func (d directory) create(ctx context.Context, fill func(opener) error) error {
	work := d.path + ".new"
	if err := os.RemoveAll(work); err != nil { // left by a crash
		return err
	}
	defer os.RemoveAll(work)
	path, err := server.DatabasePath(work)
	if err != nil {
		return err
	}
	err = fill(func(readOnly bool) (draft, error) {
		return openLog(ctx, sqlite.Options{Path: path, Logger: d.logger, ReadOnly: readOnly, Lazy: true}) // Close saves
	})
	if err = errors.Join(err, syncdir.Strict(filepath.Dir(path)), syncdir.Strict(work)); err != nil {
		return err
	}
	_ = syscall.Rmdir(d.path) // removes only an empty directory
	return rename(work, d.path)
}

func (d directory) setAside(ctx context.Context) (string, error) {
	// The open database keeps servers out. A damaged one must not bar the way back.
	log, err := openLog(ctx, sqlite.Options{Path: d.database(), Logger: d.logger, ReadOnly: true})
	switch {
	case err == nil:
		defer log.Close()
	case errors.Is(err, drivers.ErrLocked), errors.Is(err, fs.ErrPermission), ctx.Err() != nil:
		return "", err
	}
	aside, err := releasedName(d.path, func(name string) (bool, error) { return directory{path: name}.exists(ctx) })
	if err != nil {
		return "", err
	}
	return aside, rename(d.path, aside)
}

// openLog tries a locked log again for about two seconds. A child of this process holds the lock of a closed log until its exec.
func openLog(ctx context.Context, o sqlite.Options) (draft, error) {
	for pause := time.Millisecond; ; pause *= 2 {
		log, err := sqlite.Open(ctx, o)
		if !errors.Is(err, drivers.ErrLocked) || pause > 2*time.Second {
			return log, err
		}
		select {
		case <-time.After(pause):
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
}

func rename(from, to string) error {
	if err := os.Rename(from, to); err != nil {
		return err
	}
	return syncdir.Strict(filepath.Dir(to))
}

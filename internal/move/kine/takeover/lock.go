package takeover

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"syscall"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/owner"
	"github.com/keelson-io/keelson/internal/move/kine/kinetable"
	"github.com/keelson-io/keelson/internal/node/datadir"
	"github.com/keelson-io/keelson/internal/node/datastore"
)

// Two small files lie beside kine's file and the store, so that a copy of only one of those lacks them:
//
//   - The lock file has the takeover lock. Its content is spare space: SQLite needs some to open and seal the file, and a server must
//     start on a full disk too.
//   - The place file, version 1, has the ID of the store that keeps the file here, in hexadecimal. It is hidden, because operators
//     remove kine's file and its WAL with "rm state.db*".

// spareBytes is given up in steps, because the store may take one before SQLite does.
const spareBytes, spareStep = 1 << 20, 256 << 10

func (s *tableAndStore) lockPath() string { return s.dataDir() + ".lock" }

// lockFile takes the takeover lock.
func (s *tableAndStore) lockFile(ctx context.Context) (unlock func(), err error) {
	s.store = directory{path: s.dataDir(), logger: s.Logger, publishing: s.beforePublishing}
	_, err = os.Stat(s.lockPath())
	isNew := errors.Is(err, fs.ErrNotExist)
	if isNew && s.DryRun { // nobody holds the lock, and a dry run leaves no file
		return func() {}, nil
	}
	lock, err := owner.OpenFile(s.lockPath(), os.O_CREATE|os.O_RDWR, 0o600)
	if err != nil {
		return nil, errors.Join(err, s.checkMount())
	}
	if isNew {
		// The lock file gets the same owner as kine's file. Otherwise running as root would leave a lock file that the server cannot open.
		_ = owner.Match(s.lockPath(), filepath.Base(s.File)) // only root can do that, and only root needs to
	}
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
	return func() { disk.Locked{File: lock}.Close() }, nil
}

// awaitFile repeats try while another program holds kine's file. It waits for 30 seconds, as kine does.
func (o Options) awaitFile(ctx context.Context, try func() error) error {
	return datastore.AwaitUnused(ctx, o.Logger, o.File, func() error {
		switch err := try(); {
		case kinetable.IsLocked(err):
			return heldError{fmt.Errorf("%w (%s has the file open)", err, kinetable.Holder(o.File))}
		case errors.Is(err, kinetable.ErrInUse):
			return heldError{err}
		default:
			return err
		}
	})
}

// heldError is an error after which datastore.AwaitUnused tries again.
type heldError struct{ error }

func (e heldError) Unwrap() []error { return []error{e.error, drivers.ErrLocked} }

func (s *tableAndStore) placePath() string {
	return filepath.Join(filepath.Dir(s.File), "."+filepath.Base(s.dataDir())+".place-v1")
}

func (s *tableAndStore) placeText() string { return fmt.Sprintf("%016x\n", s.record.Stamp.ID) }

// livesHere reports whether the place file names the store.
func (s *tableAndStore) livesHere() bool {
	text, err := os.ReadFile(s.placePath())
	return err == nil && string(text) == s.placeText()
}

// moveIn makes the place file name the store, and renews the spare space if the disk has room.
func (s *tableAndStore) moveIn() error {
	if sizeOf(s.lockPath()) < spareBytes && hasRoom(s.dataDir(), workingBytes) {
		if f, err := disk.OpenFile(s.lockPath(), os.O_RDWR, 0); err == nil {
			_ = f.Allocate(spareBytes) // a file system may not support that
			f.Close()
		}
	}
	if s.livesHere() {
		return nil
	}
	err := datadir.WriteFile(s.placePath(), []byte(s.placeText()))
	_ = owner.Match(s.placePath(), filepath.Base(s.File)) // as for the lock file
	return err
}

// giveUpSpace frees a part of the spare space, and reports whether there was any.
func (s *tableAndStore) giveUpSpace() bool {
	size := sizeOf(s.lockPath())
	return size > 0 && os.Truncate(s.lockPath(), max(size-spareStep, 0)) == nil
}

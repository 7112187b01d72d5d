package takeover

import (
	"context"
	"encoding/binary"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"syscall"

	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/owner"
)

// The lock file lies beside kine's file and the store, so a copy of only one of them lacks it. It has three jobs:
//
//   - Its flock is the takeover lock.
//   - Its first bytes name the store that keeps the file in this place: the version 1 as one byte, and the ID of the store's stamps.
//   - The rest is spare space. SQLite needs some to open and seal the file, and a server must start on a full disk too.

const (
	placeVersion = 1
	// spareBytes is given up in steps, because the store may take one before SQLite does.
	spareBytes, spareStep = 1 << 20, 256 << 10
)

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
	s.lock = lock
	return func() {
		s.lock = nil
		_ = syscall.Flock(int(lock.Fd()), syscall.LOCK_UN) // a forked child of this process may still have the descriptor
		lock.Close()
	}, nil
}

func placeOf(id uint64) [9]byte {
	return [9]byte(binary.BigEndian.AppendUint64([]byte{placeVersion}, id))
}

// livesHere reports whether the lock file names the store.
func (s *tableAndStore) livesHere() bool {
	var place [9]byte
	_, err := s.lock.ReadAt(place[:], 0) // fails in a dry run without a lock file
	return err == nil && place == placeOf(s.record.Stamp.ID)
}

// moveIn makes the lock file name the store, and renews its spare space if the disk has room.
func (s *tableAndStore) moveIn() error {
	f := disk.Of(s.lock)
	if sizeOf(s.lockPath()) < spareBytes && hasRoom(s.dataDir(), workingBytes) {
		_ = f.Allocate(spareBytes) // a file system may not support that
	}
	if s.livesHere() {
		return nil
	}
	place := placeOf(s.record.Stamp.ID)
	if _, err := f.WriteAt(place[:], 0); err != nil {
		return err
	}
	return f.Sync()
}

// giveUpSpace frees a part of the spare space, and reports whether there was any.
func (s *tableAndStore) giveUpSpace() bool {
	size := sizeOf(s.lockPath())
	return size > slotBytes && os.Truncate(s.lockPath(), max(size-spareStep, slotBytes)) == nil
}

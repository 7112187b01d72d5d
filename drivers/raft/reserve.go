package raft

import (
	"context"
	"errors"
	"io/fs"
	"os"

	"github.com/keelson-io/keelson/drivers/sqlite"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/syncdir"
	"github.com/keelson-io/keelson/internal/node/datadir"
)

// The database and the Raft log both have the note of drivers.Relaxer, because a store can be rebuilt from either. The database gets it
// first and loses it last, because older versions look only there.

// hasReservedFile reports whether the Raft log in dir may have the note, which is an empty file in its directory.
func hasReservedFile(dir string) bool {
	_, err := os.Lstat(datadir.Reserved.Beside(dir))
	return !errors.Is(err, fs.ErrNotExist)
}

// Reserved implements drivers.Relaxer.
func (l *Log) Reserved() (reserved bool) {
	if l.reservedFile.Load() {
		return true
	}
	_ = l.withDBLocked(func(f *sqlite.Log) error {
		reserved = f.Reserved()
		return nil
	})
	return reserved
}

// Reserve implements drivers.Relaxer.
func (l *Log) Reserve(ctx context.Context) error {
	if !l.Alone() {
		return errors.New("a member of a cluster cannot be ahead of its disk")
	}
	if err := l.withDBLocked(func(f *sqlite.Log) error { return f.Reserve(ctx) }); err != nil {
		return err
	}
	f, err := disk.OpenFile(datadir.Reserved.Beside(l.opts.Dir), os.O_CREATE|os.O_RDWR, 0o600)
	if err != nil {
		return err
	}
	l.reservedFile.Store(true)
	return errors.Join(f.Sync(), f.Close(), syncdir.Sync(l.opts.Dir))
}

// Release implements drivers.Relaxer. The same save takes the last batches, so no copy of the database lacks both them and the note.
func (l *Log) Release(ctx context.Context) error {
	if err := l.Sync(ctx); err != nil {
		return err
	}
	if err := l.flush(ctx); err != nil {
		return err
	}
	if err := datadir.Remove(datadir.Reserved.Beside(l.opts.Dir)); err != nil {
		return err
	}
	l.reservedFile.Store(false)
	return l.withDBLocked(func(f *sqlite.Log) error { return f.Release(ctx) })
}

package sqlite

import (
	"context"
	"errors"
	"fmt"
	"os"
	"syscall"
	"time"

	sqlite3 "github.com/mattn/go-sqlite3"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/wait"
	damaged "github.com/keelson-io/keelson/internal/damage"
)

// SQLite reports a read that fails with EIO as "database disk image is malformed". This file restores the cause. See DAMAGE.md.

// A failed read is repeated after these pauses. A disk may stall for seconds on a bad sector.
const rereadFile, rereadSector = time.Second, 30 * time.Second

// ReadFailure returns the error of a read that the disk has refused, or nil. Run clears it when that read works again.
func (l *Log) ReadFailure() error {
	if u := l.unreadable.Load(); u != nil {
		return u
	}
	return nil
}

// blameDisk replaces an error of SQLite if the disk refuses reads.
func (l *Log) blameDisk(err error) error {
	e, ok := errors.AsType[sqlite3.Error](err)
	if !ok || e.Code != sqlite3.ErrCorrupt && e.Code != sqlite3.ErrIoErr {
		return err
	}
	u := l.examineReads()
	if u == nil {
		return err
	}
	return l.noteUnreadable(u)
}

// beforeRead lets a simulated disk refuse the whole file. SQLite's own reads bypass such a disk.
func (l *Log) beforeRead() error {
	if err := disk.BeforeRead(l.opts.Path); err != nil {
		return l.noteUnreadable(&damaged.ReadError{Path: l.opts.Path, Cause: err, Whole: true})
	}
	return nil
}

func (l *Log) noteUnreadable(u *damaged.ReadError) error {
	l.unreadable.Store(u)
	wait.Nudge(l.readFailed)
	if u.Whole {
		return u
	}
	return fmt.Errorf("%w: %w", drivers.ErrCorrupt, u)
}

func (l *Log) examineReads() *damaged.ReadError {
	if errno := tryRead(l.file, 0, headerBytes); errno != 0 {
		return &damaged.ReadError{Path: l.opts.Path, Cause: errno, Whole: true}
	}
	if l.wal == nil {
		return nil
	}
	if _, errno := l.wal.FailedRead(); errno != 0 {
		return &damaged.ReadError{Path: l.opts.Path, Cause: errno}
	}
	return nil
}

// tryRead returns 0 unless the disk refuses the read. The end of the file is no failure.
func tryRead(file *os.File, at, size int64) syscall.Errno {
	_, err := file.ReadAt(make([]byte, size), at)
	errno, _ := errors.AsType[syscall.Errno](errors.Join(disk.BeforeRead(file.Name()), err))
	return errno
}

// rereader repeats the last failed read until it works. It returns when ctx ends.
func (l *Log) rereader(ctx context.Context) {
	for {
		select {
		case <-l.readFailed:
		case <-ctx.Done():
			return
		}
		for u := l.unreadable.Load(); u != nil; u = l.unreadable.Load() {
			pause := rereadSector
			if u.Whole {
				pause = rereadFile
			}
			if !wait.Sleep(ctx, pause) {
				return
			}
			if at, _ := l.wal.FailedRead(); tryRead(l.file, at, l.saver.pageSize) == 0 {
				l.wal.ForgetFailedRead()
			}
			l.unreadable.Store(l.examineReads())
		}
	}
}

// refuseUnreadable returns an error if the disk refuses reads all over a file. A salvage would take all its data for lost.
func refuseUnreadable(file *os.File, size int64) error {
	const samples = 16
	var errno syscall.Errno
	for i := range int64(samples) {
		if errno = tryRead(file, size/samples*i, 1); errno == 0 {
			return nil
		}
	}
	return &damaged.ReadError{Path: file.Name(), Cause: errno, Whole: true}
}

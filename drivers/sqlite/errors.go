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
	damaged "github.com/keelson-io/keelson/drivers/damage"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/wait"
)

// classify wraps an SQLite or file system error with the matching error of package drivers, and with advice for the operator.
func classify(err error) error {
	e, ok := errors.AsType[sqlite3.Error](err)
	if !ok {
		errno, _ := errors.AsType[syscall.Errno](err)
		return classifyErrno(err, errno)
	}
	switch e.Code {
	case sqlite3.ErrFull:
		return noSpaceError(err)
	case sqlite3.ErrCorrupt:
		return fmt.Errorf("%w: %w", drivers.ErrCorrupt, err)
	case sqlite3.ErrNotADB:
		return fmt.Errorf("%w: %w. %s", drivers.ErrForeign, err, damagedHeader)
	case sqlite3.ErrReadonly, sqlite3.ErrPerm, sqlite3.ErrAuth:
		return readOnlyError(err)
	case sqlite3.ErrBusy, sqlite3.ErrLocked:
		return fmt.Errorf("%w: %w", drivers.ErrLocked, err)
	case sqlite3.ErrIoErr, sqlite3.ErrCantOpen:
		return classifyErrno(err, e.SystemErrno)
	}
	return err
}

// These are the remedies for damage.
const (
	repairStore   = "run keelson repair with the server's --data-dir, restore a snapshot, or in a cluster replace this member"
	damagedHeader = "If Keelson wrote this file, it is damaged: " + repairStore
)

// asDamage is an ErrCorrupt with the file and the remedy.
type asDamage struct {
	cause  error
	advice string
}

func (d asDamage) Error() string { return d.cause.Error() + ". " + d.advice }
func (d asDamage) Unwrap() error { return d.cause }

// advise is like classify, but adds the advice to an ErrCorrupt that has none.
func advise(err error, advice string) error {
	if _, advised := errors.AsType[asDamage](err); advised {
		return err
	}
	if err = classify(err); !errors.Is(err, drivers.ErrCorrupt) {
		return err
	}
	return asDamage{cause: err, advice: advice}
}

// explain classifies an error of an open log. If the log is damaged, the result names the file and the remedy.
func (l *Log) explain(err error) error {
	if err == nil {
		return nil
	}
	return advise(l.blameDisk(err), "The file is "+l.opts.Path+". A running server may have the only intact copy: see docs/emergencies/damaged.md "+
		"before you stop it. Then "+repairStore)
}

// valuesError returns the error for damaged values at the given ascending positions.
func (l *Log) valuesError(positions []int64) error {
	return &drivers.DamagedValues{Positions: positions, Advice: "The file is " + l.opts.Path + ". For a running server, keelson status has the remedy. For a stopped one, run keelson repair"}
}

// explainRefusal classifies an error that keeps a log from opening. The caller names the file.
func explainRefusal(err error) error {
	// Open's statements are valid for each log that has a known version. So SQLite rejects one only if the stored schema is damaged.
	if e, ok := errors.AsType[sqlite3.Error](err); ok && e.Code == sqlite3.ErrError {
		err = fmt.Errorf("%w: %w", drivers.ErrCorrupt, err)
	}
	return advise(err, "Keep a copy of the data directory. Then "+repairStore)
}

func classifyErrno(err error, errno syscall.Errno) error {
	switch errno {
	case syscall.ENOSPC, syscall.EDQUOT, syscall.EFBIG:
		return noSpaceError(err)
	case syscall.EROFS, syscall.EACCES, syscall.EPERM:
		return readOnlyError(err)
	}
	return err
}

func noSpaceError(err error) error {
	return fmt.Errorf("%w: free up space on its file system: %w", drivers.ErrNoSpace, err)
}

func readOnlyError(err error) error {
	return fmt.Errorf("%w: check the owner and mode of the file and its directory, and how the file system is mounted: %w", drivers.ErrReadOnly, err)
}

func isCantOpen(err error) bool {
	e, ok := errors.AsType[sqlite3.Error](err)
	return ok && e.Code == sqlite3.ErrCantOpen
}

func isConstraint(err error) bool {
	e, ok := errors.AsType[sqlite3.Error](err)
	return ok && e.Code == sqlite3.ErrConstraint
}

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

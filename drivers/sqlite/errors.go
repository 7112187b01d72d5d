package sqlite

import (
	"errors"
	"fmt"
	"syscall"

	sqlite3 "github.com/mattn/go-sqlite3"

	"github.com/keelson-io/keelson/drivers"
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
		return fmt.Errorf("%w: stop the server, copy the file and its -wal or -journal, and run keelson check; if that finds a fault or fails, restore a snapshot: %w", drivers.ErrCorrupt, err)
	case sqlite3.ErrNotADB:
		return fmt.Errorf("%w: %w", drivers.ErrForeign, err)
	case sqlite3.ErrReadonly, sqlite3.ErrPerm, sqlite3.ErrAuth:
		return readOnlyError(err)
	case sqlite3.ErrBusy, sqlite3.ErrLocked:
		return fmt.Errorf("%w: %w", drivers.ErrLocked, err)
	case sqlite3.ErrIoErr, sqlite3.ErrCantOpen:
		return classifyErrno(err, e.SystemErrno)
	}
	return err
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
	return fmt.Errorf("%w: make room on its file system: %w", drivers.ErrNoSpace, err)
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

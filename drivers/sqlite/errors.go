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

// damage is an ErrCorrupt with the file and the remedy.
type damage struct {
	cause  error
	advice string
}

func (d damage) Error() string { return d.cause.Error() + ". " + d.advice }
func (d damage) Unwrap() error { return d.cause }

// advise is like classify, but adds the advice to an ErrCorrupt that has none.
func advise(err error, advice string) error {
	if _, advised := errors.AsType[damage](err); advised {
		return err
	}
	if err = classify(err); !errors.Is(err, drivers.ErrCorrupt) {
		return err
	}
	return damage{cause: err, advice: advice}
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

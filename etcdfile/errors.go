package etcdfile

import (
	"errors"
	"fmt"
)

var (
	// ErrDamaged means that a file is truncated, altered, or not an etcd database.
	ErrDamaged = errors.New("etcdfile: not a complete etcd database")
	// ErrHash means that a file does not match its trailing sha256.
	ErrHash = errors.New("etcdfile: the file does not match the sha256 at its end")
	// ErrNoHash means that a file lacks a required sha256.
	ErrNoHash = errors.New("etcdfile: the file has no sha256 at its end")
	// ErrInUse means that another process has the file open for writing.
	ErrInUse = errors.New("etcdfile: the database is in use")
	// ErrRow means that a row is malformed or out of order.
	ErrRow = errors.New("etcdfile: invalid row")
	// ErrMeta means that a Meta contradicts itself or the rows.
	ErrMeta = errors.New("etcdfile: invalid meta")
	// ErrClosed means that a Writer was finished or closed, or has failed.
	ErrClosed = errors.New("etcdfile: the writer is closed")
)

func damaged(format string, args ...any) error {
	return fmt.Errorf("%w: %s", ErrDamaged, fmt.Sprintf(format, args...))
}

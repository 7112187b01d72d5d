package backup

import (
	"context"
	"errors"
	"io"
)

// Target is a directory or a bucket that stores backups. Its error messages include the target's location. Its methods return as soon as possible when ctx ends.
type Target interface {
	// Put stores b.Size bytes from r under b.Name(). The name appears only when the backup is complete and durable.
	// So after an error, the backup is either absent or complete.
	Put(ctx context.Context, b Backup, r io.Reader) error
	// Open reads a backup.
	Open(ctx context.Context, name string) (io.ReadCloser, error)
	// List returns the backups of all clusters, in any order.
	List(ctx context.Context) ([]Backup, error)
	// Remove removes a backup. It returns ErrLocked if a lock protects the backup. A missing backup is not an error.
	Remove(ctx context.Context, name string) error
	// Sweep removes the given cluster's incomplete backups. An interrupted Put can leave one behind.
	Sweep(ctx context.Context, cluster uint64) error
	// String returns the target's path or URL, ending in a slash. Append a backup's name to get the backup's full location.
	String() string

	// These methods hold the other objects, such as marks and the continuous backup. archive.Objects has their contract.
	// All objects share one set of names: Open and Remove must also reach what PutObject has stored. ListObjects must take any prefix.
	PutObject(ctx context.Context, name string, data []byte) error
	ReadObject(ctx context.Context, name string, offset, length int64) ([]byte, error)
	ListObjects(ctx context.Context, prefix string, fn func(name string, size int64)) error
	RemoveObject(ctx context.Context, name string) error
}

var (
	// ErrAltered means that a stored backup differs from its snapshot.
	ErrAltered = errors.New("backup: the stored backup differs from the snapshot that was sent")
	// ErrShort means that a snapshot was shorter than its Size.
	ErrShort = errors.New("backup: the snapshot ended early")
	// ErrFutureBackups means that some backups have a higher revision than the new backup, or a future time. Such backups are retained.
	// A higher revision occurs after a restore, or if two clusters with the same ID share a target.
	ErrFutureBackups = errors.New("backup: some backups have a higher revision or a time in the future, so they are not removed. Perhaps another store uses this destination too, or the clock was wrong")
	// ErrLocked means that a lock, a retention period or a legal hold prevents the removal of a backup.
	ErrLocked = errors.New("backup: the backup is locked in the bucket")
	// ErrStalled means that an operation was aborted because the target hung or was too slow.
	ErrStalled = errors.New("backup: the target hangs or is too slow")
)

package destination

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"

	"github.com/keelson-io/keelson/internal/base/disk"
)

// Target is a directory or a folder in a bucket. [Directory] and [S3Client] implement it. It holds the scheduled snapshots, the
// continuous backup, the revocations of certificates, and the records of a pair's witness. All objects share one set of names, which may
// have slashes.
//
// The methods are safe for concurrent use, and return as soon as possible when ctx ends. Their errors name the target's location.
type Target interface {
	// String returns the target's path or URL, ending in a slash. Append a name to get the object's full location.
	String() string

	// These methods are for snapshots, which are too large to hold in memory. Open and Remove also reach all other objects.

	// Put stores b.Size bytes from r under b.Name(). The name appears only when the backup is complete and durable.
	// So after an error, the backup is either absent or complete.
	Put(ctx context.Context, b Snapshot, r io.Reader) error
	// Open reads a backup.
	Open(ctx context.Context, name string) (io.ReadCloser, error)
	// List returns the backups of all clusters, in any order.
	List(ctx context.Context) ([]Snapshot, error)
	// Remove removes a backup. It returns ErrLocked if a lock protects the backup. A missing backup is not an error.
	Remove(ctx context.Context, name string) error
	// Sweep removes the given cluster's incomplete backups. An interrupted Put can leave one behind.
	Sweep(ctx context.Context, cluster uint64) error

	// These methods are for objects that fit into memory, such as those of the continuous backup.

	// PutObject stores an object. The name appears only when the object is complete and durable.
	PutObject(ctx context.Context, name string, data []byte) error
	// ReadObject reads a part of an object. It returns fewer bytes if the object ends, and fs.ErrNotExist if the object is missing.
	ReadObject(ctx context.Context, name string, offset, length int64) ([]byte, error)
	// ScanObjects lists the objects whose names begin with prefix, in any order. The listing is complete, or there is an error.
	// It calls begin before the first name, also if there is none, and passes the names to the result. It calls begin again if it must
	// start over. Most callers want the function [ListObjects] instead.
	ScanObjects(ctx context.Context, prefix string, begin func() Visitor) error
	// RemoveObject removes an object. It returns ErrLocked if a lock protects the object. A missing object is not an error.
	RemoveObject(ctx context.Context, name string) error

	// These methods are for a witness. Two machines decide by them which one may take over, so an answer must never be a guess.
	// They may outlast ctx if the target hangs.

	// CreateObject stores a whole object durably. It returns fs.ErrExist if the name is taken, perhaps by an earlier attempt of the
	// same call. Of all attempts on all machines, at most one takes effect. It returns errors.ErrUnsupported if the target cannot
	// promise that. After any other error the object may still appear, at any later time. Otherwise no attempt is still on its way.
	CreateObject(ctx context.Context, name string, data []byte) error
	// ReadSmallObject returns a whole object that CreateObject has stored. It fails if the object has more than limit bytes.
	// It returns fs.ErrNotExist only if the target itself exists, and lacks the object.
	ReadSmallObject(ctx context.Context, name string, limit int64) ([]byte, error)
}

// A Visitor gets the objects of a listing. It returns "", or a name up to which it needs no more names. A target may send those anyway.
type Visitor = func(name string, size int64) (skipTo string)

var (
	// ErrShort means that a snapshot was shorter than its Size.
	ErrShort = errors.New("backup: the snapshot ended early")
	// ErrLocked means that a lock, a retention period or a legal hold prevents the removal of a backup.
	ErrLocked = errors.New("backup: the backup is locked in the bucket")
	// ErrNoDirectory means that a directory is missing, where fs.ErrNotExist would mean that only an object is.
	ErrNoDirectory = errors.New("the directory is missing")
	// ErrStalled means that an operation was aborted because the target hung or was too slow.
	ErrStalled = errors.New("backup: the target hangs or is too slow")
)

// Download copies an object of a target into a new file in dir (default: TMPDIR). The returned cleanup function removes the copy.
// It checks only the size of the download. The caller must verify the SHA-256 at the end of the snapshot.
func Download(ctx context.Context, t Target, name, dir string) (path string, cleanup func(), err error) {
	temp, err := disk.NewScratchDir(dir, "fetch")
	if err != nil {
		return "", nil, fmt.Errorf("backup: fetch %s%s: %w", t, name, err)
	}
	cleanup = func() { _ = temp.Remove() }
	out, err := os.CreateTemp(temp.Path, "*.db")
	if err == nil {
		err = errors.Join(copyObject(ctx, t, name, out), out.Close())
	}
	if err != nil {
		cleanup()
		return "", nil, fmt.Errorf("backup: fetch %s%s: %w", t, name, err)
	}
	return out.Name(), cleanup, nil
}

func copyObject(ctx context.Context, t Target, name string, to io.Writer) error {
	// An assertion to *S3Client would link the S3 client into every caller.
	if s, ok := t.(interface {
		fetch(ctx context.Context, name string, to io.Writer) error
	}); ok {
		return s.fetch(ctx, name, to)
	}
	r, err := t.Open(ctx, name)
	if err != nil {
		return err
	}
	_, err = io.Copy(to, r)
	return errors.Join(err, r.Close())
}

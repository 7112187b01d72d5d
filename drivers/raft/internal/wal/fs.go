package wal

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"syscall"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/node/datadir"
)

type file interface {
	ReadAt(p []byte, off int64) (int, error)
	WriteAt(p []byte, off int64) (int, error)
	// WriteSectors is like WriteAt, but bypasses the page cache if it can. The data is still not durable before a sync.
	WriteSectors(p []byte, off int64) (int, error)
	Truncate(size int64) error
	// Sync is fsync, and Datasync is fdatasync.
	Sync() error
	Datasync() error
	// Allocate reserves disk space for the first size bytes, and extends the file if needed.
	Allocate(size int64) error
	// Uncache drops the file's pages from the system's cache, if it can.
	Uncache()
	Size() (int64, error)
	Stat() (os.FileInfo, error)
	// IsAt reports whether a path still leads to this file.
	IsAt(path string) bool
	Close() error
}

// An opener opens the files of segments.
type opener struct {
	readOnly bool
	written  func(bytes int, took time.Duration) // see Options.Written
}

func (o opener) open(path string) (file, error) {
	if !o.readOnly {
		return o.openWritable(path, 0)
	}
	f, err := disk.OpenFile(path, os.O_RDONLY, 0)
	if err != nil {
		return nil, err
	}
	return osFile{File: f}, nil
}

// create creates or truncates a file, and opens it.
func (o opener) create(path string) (file, error) {
	return o.openWritable(path, os.O_CREATE|os.O_TRUNC)
}

func (o opener) openWritable(path string, flags int) (file, error) {
	f, err := disk.OpenFile(path, os.O_RDWR|flags, 0o600)
	if err != nil {
		return nil, err
	}
	keepAccessTime(f)
	plain := osFile{File: f, direct: openDirect(path)}
	if o.written == nil {
		return plain, nil
	}
	return countedFile{plain, o.written}, nil
}

// countedFile reports the size and duration of each write.
type countedFile struct {
	file
	written func(bytes int, took time.Duration)
}

func (f countedFile) WriteAt(p []byte, off int64) (int, error) {
	return f.count(f.file.WriteAt, p, off)
}

func (f countedFile) WriteSectors(p []byte, off int64) (int, error) {
	return f.count(f.file.WriteSectors, p, off)
}

func (f countedFile) count(write func([]byte, int64) (int, error), p []byte, off int64) (int, error) {
	start := time.Now()
	n, err := write(p, off)
	f.written(n, time.Since(start))
	return n, err
}

func listDir(dir string) ([]string, error) {
	entries, err := os.ReadDir(dir)
	names := make([]string, 0, len(entries))
	for _, e := range entries {
		names = append(names, e.Name())
	}
	return names, err
}

type osFile struct {
	*disk.File
	direct *disk.File // the same file, opened for direct I/O; nil if the file system does not support that
}

func (f osFile) WriteSectors(p []byte, off int64) (int, error) {
	if f.direct != nil {
		// Fall back to a normal write after EINVAL. That error means that the write is not aligned, for example because a limit on
		// the file's size has shortened the write.
		if n, err := f.direct.WriteAt(p, off); !errors.Is(err, syscall.EINVAL) {
			return n, err
		}
	}
	return f.WriteAt(p, off)
}

func (f osFile) Close() error {
	if f.direct == nil {
		return f.File.Close()
	}
	return errors.Join(f.direct.Close(), f.File.Close())
}

func (f osFile) Size() (int64, error) {
	info, err := f.Stat()
	if err != nil {
		return 0, err
	}
	return info.Size(), nil
}

func (f osFile) IsAt(path string) bool {
	if sameInode(f.File, path) {
		return true
	}
	own, err := f.Stat()
	named, namedErr := os.Stat(path)
	return err == nil && namedErr == nil && os.SameFile(own, named)
}

// classify wraps a file system error in the matching sentinel error of package drivers.
func classify(err error) error {
	switch errno, _ := errors.AsType[syscall.Errno](err); errno {
	case syscall.ENOSPC, syscall.EDQUOT, syscall.EFBIG:
		return fmt.Errorf("%w: free up space on its file system: %w", drivers.ErrNoSpace, err)
	case syscall.EROFS, syscall.EACCES, syscall.EPERM:
		return fmt.Errorf("%w: check the owner and mode of the Raft log's directory, and how its file system is mounted: %w", drivers.ErrReadOnly, err)
	}
	return err
}

func isNoSpace(err error) bool {
	return errors.Is(err, syscall.ENOSPC) || errors.Is(err, syscall.EDQUOT) || errors.Is(err, syscall.EFBIG)
}

// removeAll deletes a directory and its files. A missing directory is not an error.
func removeAll(dir string) error {
	there, err := datadir.Exists(dir)
	if err != nil || !there {
		return err
	}
	names, err := listDir(dir)
	if err != nil {
		return err
	}
	for _, name := range names {
		if err := disk.RemoveFile(filepath.Join(dir, name)); err != nil {
			return err
		}
	}
	return disk.RemoveFile(dir)
}

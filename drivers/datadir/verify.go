package datadir

import (
	"cmp"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"syscall"

	"golang.org/x/sys/unix"
)

// The functions in this file open no file. Closing the database would drop SQLite's locks, and an open looks like the start of a copy.

// AlteredError means that a path no longer has the data that the running server has put there.
type AlteredError struct {
	Path string
	// How continues the sentence that Path begins.
	How string
}

func (e *AlteredError) Error() string { return absolute(e.Path) + " " + e.How }

// StrayError means that the next start would use a file that the running server has not written.
type StrayError struct{ Path string }

func (e *StrayError) Error() string {
	return absolute(e.Path) + " is not from this server, but a start would use it"
}

func absolute(path string) string {
	abs, _ := filepath.Abs(path)
	return cmp.Or(abs, path)
}

// LeadsTo returns an AlteredError if path does not lead to the open file.
func LeadsTo(path string, open fs.FileInfo) error {
	switch named, err := os.Stat(path); {
	case errors.Is(err, fs.ErrNotExist), errors.Is(err, syscall.ENOTDIR):
		return &AlteredError{path, "was deleted or moved"}
	case err != nil:
		return err
	case !os.SameFile(open, named):
		return &AlteredError{path, "was replaced by another file"}
	}
	return nil
}

// MayChange returns an error unless this process may read and write a file, and make others beside it.
func MayChange(path string) error {
	return cmp.Or(access("write", filepath.Dir(path), unix.R_OK|unix.W_OK|unix.X_OK), access("write", path, unix.R_OK|unix.W_OK))
}

// MayAppend returns an error unless this process may write or create a file.
func MayAppend(path string) error {
	if err := access("write", path, unix.W_OK); !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return access("write", filepath.Dir(path), unix.W_OK|unix.X_OK)
}

// CheckReadable returns an error if a note exists that a start must read, and this process cannot.
func (c Contents) CheckReadable() error {
	for _, f := range []File{Pact, Lineage, Discovered} {
		path := c.path(f, c.RaftPath)
		if isDir(path) {
			return &StrayError{path}
		}
		if err := access("read", path, unix.R_OK); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return err
		}
	}
	return nil
}

func access(op, path string, mode uint32) error {
	err := unix.Access(path, mode)
	if errors.Is(err, unix.EACCES) { // access(2) ignores the capabilities of a user other than root
		err = unix.Faccessat(unix.AT_FDCWD, path, mode, unix.AT_EACCESS)
	}
	if err != nil {
		return &fs.PathError{Op: op, Path: absolute(path), Err: err}
	}
	return nil
}

package disk

import (
	"cmp"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"syscall"
)

// This file makes temporary directories for copies of a store, and removes those that a killed process has left. A temporary file that
// nobody opens by its name needs none of this: remove the name before the first write.
//
// A directory has a file that its process keeps locked. The kernel drops the lock when the process ends. NewScratchDir removes a directory only if
// it belongs to the same user, has that file, and the file is not locked. So it never takes a directory that is in use, or one that
// another program or an older version has made.

const (
	prefix = "keelson-"
	// lockName is the locked file. It gets that name only after it was locked, and is removed last.
	lockName = ".scratch-lock-v1"
)

// ScratchDir is a directory that only its user can enter. It is not safe for concurrent use.
type ScratchDir struct {
	Path string
	lock *os.File
}

// NewScratchDir creates the directory keelson-PURPOSE-RANDOM in parent, or in TMPDIR for "". It first removes the abandoned directories there.
// The caller must call Remove.
func NewScratchDir(parent, purpose string) (*ScratchDir, error) {
	parent = cmp.Or(parent, os.TempDir())
	sweepScratchDirs(parent)
	path, err := os.MkdirTemp(parent, prefix+purpose+"-")
	if err != nil {
		return nil, err
	}
	d := &ScratchDir{Path: path}
	if d.lock, err = os.CreateTemp(path, lockName); err == nil && tryLock(d.lock) { // without locks, nobody may sweep the directory
		err = os.Rename(d.lock.Name(), filepath.Join(path, lockName))
	}
	if err != nil {
		return nil, errors.Join(err, d.Remove())
	}
	return d, nil
}

// Remove deletes the directory and all its files. It may be repeated.
func (d *ScratchDir) Remove() error {
	entries, _ := os.ReadDir(d.Path) // the last step reports what remains
	for _, e := range entries {
		if e.Name() != lockName {
			_ = os.RemoveAll(filepath.Join(d.Path, e.Name()))
		}
	}
	_ = d.lock.Close() // NFS cannot remove a directory that has an open file
	return os.RemoveAll(d.Path)
}

// sweepScratchDirs ignores errors, because the next sweep tries again.
func sweepScratchDirs(parent string) {
	entries, _ := os.ReadDir(parent)
	for _, e := range entries {
		if !strings.HasPrefix(e.Name(), prefix) || !isOwnDir(e) {
			continue
		}
		path := filepath.Join(parent, e.Name())
		lock, err := os.OpenFile(filepath.Join(path, lockName), os.O_RDWR|syscall.O_NOFOLLOW, 0)
		if err != nil {
			continue
		}
		if tryLock(lock) {
			_ = (&ScratchDir{path, lock}).Remove()
		}
		_ = lock.Close()
	}
}

// isOwnDir is false for a symbolic link.
func isOwnDir(e fs.DirEntry) bool {
	info, err := e.Info()
	return err == nil && info.IsDir() && int(info.Sys().(*syscall.Stat_t).Uid) == os.Geteuid()
}

func tryLock(f *os.File) bool {
	return syscall.Flock(int(f.Fd()), syscall.LOCK_EX|syscall.LOCK_NB) == nil
}

package disk

import (
	"errors"
	"io/fs"
	"os"
	"syscall"

	"github.com/keelson-io/keelson/internal/base/owner"
)

// This file makes directory entries durable, and renames files without overwriting the target.

// SyncStrictly syncs a directory or a file. It fails if the file system cannot sync. Use it for stores, which must be durable.
func SyncStrictly(path string) error {
	f, err := os.Open(path)
	if err != nil {
		return err
	}
	return errors.Join(SyncFile(f), f.Close())
}

// SyncDirectory is like Strict, but accepts file systems that cannot sync a directory. Backups are often kept on such file systems.
// Examples are SMB shares on older kernels, and the shared folders of VirtualBox.
func SyncDirectory(dir string) error {
	if err := SyncStrictly(dir); !errors.Is(err, syscall.EINVAL) {
		return err
	}
	return nil
}

// RenameNoReplace moves a file to path. It fails if path exists. The caller must sync the directory.
func RenameNoReplace(work, path string) error {
	err := os.Link(work, path)
	if err == nil {
		return os.Remove(work)
	}
	if errors.Is(err, fs.ErrExist) {
		return err
	}
	// Some file systems have no hard links. Fall back to a check and a plain rename.
	return renameLocked(work, path)
}

// CreateWhole makes a file that appears at path only when it is complete and synced. The callback creates the file under the name "work".
// CreateWhole removes what a killed process or a failure has left under that name. It fails if path exists. The caller must sync the directory.
func CreateWhole(path, work string, write func() error) error {
	if err := os.Remove(work); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	err := write()
	if err == nil {
		err = SyncStrictly(work)
	}
	if err == nil {
		err = RenameNoReplace(work, path)
	}
	if err != nil {
		return errors.Join(err, os.RemoveAll(work))
	}
	return nil
}

// renameLocked checks that path is free, and renames work to it. A lock file keeps other callers from coming between the two steps.
// The lock file is removed only once path exists. From then on the check fails for every caller, whichever file it has locked.
func renameLocked(work, path string) error {
	lock, err := owner.OpenFile(path+".new-lock", os.O_CREATE|os.O_RDWR, 0o600)
	if err != nil {
		return err
	}
	// Ignore other errors: on a file system without locks, the check is all that can be done.
	for errors.Is(syscall.Flock(int(lock.Fd()), syscall.LOCK_EX), syscall.EINTR) {
	}
	switch _, err = os.Lstat(path); {
	case err == nil:
		err = &os.LinkError{Op: "rename", Old: work, New: path, Err: syscall.EEXIST}
	case errors.Is(err, fs.ErrNotExist):
		err = RenameFile(work, path)
	}
	_ = lock.Close() // nothing was written
	if err == nil || errors.Is(err, fs.ErrExist) {
		_ = os.Remove(lock.Name())
	}
	return err
}

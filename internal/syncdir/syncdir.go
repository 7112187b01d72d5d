// Package syncdir makes directory entries durable, and renames files without overwriting the target. It knows nothing of the project.
package syncdir

import (
	"errors"
	"io/fs"
	"os"
	"syscall"
)

// Strict syncs a directory or a file. It fails if the file system cannot sync. Use it for stores, which must be durable.
func Strict(path string) error {
	f, err := os.Open(path)
	if err != nil {
		return err
	}
	return errors.Join(f.Sync(), f.Close())
}

// Sync is like Strict, but accepts file systems that cannot sync a directory. Backups are often kept on such file systems.
// Examples are SMB shares on older kernels, and the shared folders of VirtualBox.
func Sync(dir string) error {
	if err := Strict(dir); !errors.Is(err, syscall.EINVAL) {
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
	// Some file systems have no hard links. Fall back to a check and a plain rename.
	if _, statErr := os.Lstat(path); errors.Is(statErr, fs.ErrNotExist) {
		return os.Rename(work, path)
	}
	return err
}

package syncdir

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"

	"github.com/keelson-io/keelson/internal/base/owner"
)

// Mkdir creates a private directory, and syncs it into its parent. It does nothing if the path exists.
func Mkdir(dir string) error {
	err := owner.Mkdir(dir, 0o700)
	if errors.Is(err, fs.ErrExist) {
		return nil
	}
	if err != nil {
		return err
	}
	if err = syncName(dir); err != nil {
		_ = os.Remove(dir) // otherwise the next call would take the directory for durable
	}
	return err
}

// MkdirAll is like os.MkdirAll with mode 0700, but syncs each directory that it creates into its parent.
func MkdirAll(dir string) error { return mkdirAll(dir, Mkdir) }

// MkdirAllLike is like MkdirAll, but root gives each new directory the owner of the directory model.
func MkdirAllLike(dir, model string) error {
	return mkdirAll(dir, func(dir string) error {
		if err := Mkdir(dir); err != nil {
			return err
		}
		return owner.GiveEmptyLike(dir, model)
	})
}

func mkdirAll(dir string, mkdir func(string) error) error {
	if _, err := os.Stat(dir); errors.Is(err, fs.ErrNotExist) && dir != "" {
		// Split, unlike Dir, leaves ".." to the kernel, which follows symbolic links first.
		if parent, _ := filepath.Split(trimSlashes(dir)); parent != "" {
			if err := mkdirAll(parent, mkdir); err != nil {
				return err
			}
		}
		if err := mkdir(dir); err != nil {
			return err
		}
	}
	return os.MkdirAll(dir, 0o700) // reports a path that is not a directory
}

func trimSlashes(path string) string {
	for len(path) > 1 && os.IsPathSeparator(path[len(path)-1]) {
		path = path[:len(path)-1]
	}
	return path
}

// Parents syncs all directories above dir. Call it before a new store is put into dir: another program may have just created the path.
// Parents ignores errors, because those directories may be unreadable or on a read-only file system.
func Parents(dir string) {
	dir, err := filepath.Abs(dir)
	if err == nil {
		dir, err = filepath.EvalSymlinks(dir)
	}
	for ; err == nil && dir != filepath.Dir(dir); dir = filepath.Dir(dir) {
		_ = syncName(dir)
	}
}

// syncName makes the name of a directory durable. If the parent may not be read, syncName syncs the directory itself. That is enough
// for a new directory on ext4, xfs and btrfs.
func syncName(dir string) error {
	err := Sync(dir + string(filepath.Separator) + "..")
	if errors.Is(err, fs.ErrPermission) {
		return Sync(dir)
	}
	return err
}

package disk

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"syscall"

	"github.com/keelson-io/keelson/internal/base/owner"
)

// The functions of this file leave the whole path durable, whoever has created it. An existing directory proves nothing: its creator
// may have been killed before the sync, or may be a program that never syncs.

// MkdirSynced creates a private directory unless the path exists, and makes the path durable.
func MkdirSynced(dir string) error {
	if err := create(dir); err != nil {
		return err
	}
	return SyncPath(dir)
}

// MkdirAllSynced is like os.MkdirAll with mode 0700, but makes the path durable.
func MkdirAllSynced(dir string) error {
	if err := createAll(dir, create); err != nil {
		return err
	}
	return SyncPath(dir)
}

// MkdirAllSyncedLike is like MkdirAllSynced, but root gives each new directory the owner of the directory model.
func MkdirAllSyncedLike(dir, model string) error {
	err := createAll(dir, func(dir string) error {
		if err := create(dir); err != nil {
			return err
		}
		return owner.GiveEmptyLike(dir, model)
	})
	if err != nil {
		return err
	}
	return SyncPath(dir)
}

func create(dir string) error {
	if err := owner.Mkdir(dir, 0o700); !errors.Is(err, fs.ErrExist) {
		return err
	}
	return nil
}

func createAll(dir string, create func(string) error) error {
	if _, err := os.Stat(dir); errors.Is(err, fs.ErrNotExist) && dir != "" {
		// Split, unlike Dir, leaves ".." to the kernel, which follows symbolic links first.
		if parent, _ := filepath.Split(trimSlashes(dir)); parent != "" {
			if err := createAll(parent, create); err != nil {
				return err
			}
		}
		if err := create(dir); err != nil {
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

// SyncPath makes the name of an existing directory durable, and the names above it, up to the root of its file system.
func SyncPath(dir string) error {
	here, err := os.Stat(dir)
	if err != nil {
		return err
	}
	for {
		parent := dir + "/.." // only the kernel can follow a link such as /proc/PID/root
		above, err := os.Stat(parent)
		switch {
		case errors.Is(err, fs.ErrPermission): // a relative path has led to a directory that this user cannot pass
			return nil
		case err != nil:
			return err
		case os.SameFile(here, above), device(here) != device(above):
			return nil
		}
		if err := syncName(dir, parent); err != nil {
			return err
		}
		dir, here = parent, above
	}
}

func device(info fs.FileInfo) uint64 { return uint64(info.Sys().(*syscall.Stat_t).Dev) }

// syncName makes the name of a directory durable. If the parent may not be read, syncName syncs the directory itself. That is enough
// for a new directory on ext4, xfs and btrfs. A directory that may not be read either, or is read-only, is not this program's.
func syncName(dir, parent string) error {
	err := SyncDirectory(parent)
	if errors.Is(err, fs.ErrPermission) {
		err = SyncDirectory(dir)
	}
	if errors.Is(err, fs.ErrPermission) || errors.Is(err, syscall.EROFS) {
		return nil
	}
	return err
}

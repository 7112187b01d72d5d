package disk

import (
	"io/fs"
	"os"

	"github.com/keelson-io/keelson/internal/base/owner"
)

// MakeDir is like os.Mkdir.
func MakeDir(path string, perm fs.FileMode) error {
	return onPath(Mkdir, path, func() error { return owner.Mkdir(path, perm) })
}

// RenameFile is like os.Rename.
func RenameFile(from, to string) error {
	return onPath(Rename, to, func() error { return os.Rename(from, to) })
}

// LinkFile is like os.Link.
func LinkFile(from, to string) error {
	return onPath(Link, to, func() error { return os.Link(from, to) })
}

// RemoveFile is like os.Remove.
func RemoveFile(path string) error {
	return onPath(Remove, path, func() error { return os.Remove(path) })
}

// SyncBy calls a library that writes and syncs a file by itself. A device takes the call for one atomic sync of that file.
// The library must not sleep or use this package.
func SyncBy(path string, library func() error) error { return onPath(Sync, path, library) }

func onPath(kind Kind, path string, run func() error) error {
	if device := At(path); device != nil {
		return device.Do(Call{Kind: kind, Path: path, Run: run})
	}
	return run()
}

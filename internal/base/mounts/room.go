package mounts

import (
	"cmp"
	"os"

	"golang.org/x/sys/unix"

	"github.com/keelson-io/keelson/internal/base/disk"
)

// Room returns the bytes that a user without privileges may still write to the disk of a directory, and the disk's size.
func Room(dir string) (free, total int64, err error) {
	if device := disk.At(dir); device != nil {
		free, total = device.Room()
		return free, total, nil
	}
	var fs unix.Statfs_t
	if err := unix.Statfs(dir, &fs); err != nil {
		return 0, 0, &os.PathError{Op: "statfs", Path: dir, Err: err}
	}
	block := int64(cmp.Or(fs.Frsize, fs.Bsize)) // Bsize is only the preferred size of a write
	return int64(fs.Bavail) * block, int64(fs.Blocks) * block, nil
}

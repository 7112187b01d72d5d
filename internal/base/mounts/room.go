package mounts

import (
	"cmp"
	"os"

	"golang.org/x/sys/unix"

	"github.com/keelson-io/keelson/internal/base/disk"
)

// Room returns the bytes that a user without privileges may still write to the disk of a directory, and the disk's size.
func Room(dir string) (free, total int64, err error) {
	s, _, err := measure(dir)
	return s.Free, s.Total, err
}

// ext4 keeps blocks for root. It also keeps 1/ext4OwnPart of the disk for itself, up to ext4OwnBlocks.
const ext4Magic, ext4OwnPart, ext4OwnBlocks = 0xef53, 50, 4096

// measure returns the space of a user without privileges, and how much more root may write.
func measure(dir string) (s Space, forRoot int64, err error) {
	if device := disk.At(dir); device != nil {
		s.Free, s.Total = device.Room()
		return s, 0, nil
	}
	var fs unix.Statfs_t
	if err := unix.Statfs(dir, &fs); err != nil {
		return s, 0, &os.PathError{Op: "statfs", Path: dir, Err: err}
	}
	block := int64(cmp.Or(fs.Frsize, fs.Bsize)) // Bsize is only the preferred size of a write
	if fs.Type == ext4Magic {
		forRoot = (int64(fs.Bfree-fs.Bavail) - min(int64(fs.Blocks)/ext4OwnPart, ext4OwnBlocks)) * block
	}
	return Space{int64(fs.Bavail) * block, int64(fs.Blocks) * block}, forRoot, nil
}

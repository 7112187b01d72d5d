package mounts

import (
	"golang.org/x/sys/unix"

	"github.com/keelson-io/keelson/internal/base/disk"
)

// InMemory reports whether a path is on tmpfs or ramfs. A simulated device counts as a disk, wherever it keeps its files.
func InMemory(path string) bool {
	var fs unix.Statfs_t
	if disk.At(path) != nil || unix.Statfs(path, &fs) != nil {
		return false
	}
	return uint32(fs.Type) == unix.TMPFS_MAGIC || uint32(fs.Type) == unix.RAMFS_MAGIC
}

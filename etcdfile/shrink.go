package etcdfile

import (
	"os"

	"github.com/keelson-io/keelson/internal/base/disk"
)

// freeBytes is how much disk space shrink frees in one step.
const freeBytes = 8 << 20

// shrink frees most of a file's disk space step by step, before the file is deleted. A file system may tell the disk about freed space
// (the mount option "discard"). Freeing a large file all at once then blocks the disk for seconds, and delays a server on that disk.
//
// shrink ignores errors, because deleting the file frees the rest.
func shrink(f *os.File) {
	info, err := f.Stat()
	if err != nil {
		return
	}
	for size := info.Size() - freeBytes; size > 0; size -= freeBytes {
		if f.Truncate(size) != nil || disk.SyncFile(f) != nil {
			return
		}
	}
}

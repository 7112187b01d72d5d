// Package mounts tells whether two files are on different mounts. It knows nothing of the rest of the project.
//
// A takeover puts a new store beside old data. If only the old data are mounted into a container, the store is lost with the container.
package mounts

import (
	"fmt"
	"os"
	"strings"

	"golang.org/x/sys/unix"
)

// Differ reports whether two paths are on different mounts. It follows symlinks. It returns false if the kernel does not tell.
//
// Device numbers would not do. A bind mount may have its parent's device, and on overlayfs a file and its directory have different ones.
func Differ(a, b string) bool {
	first, second := id(a), id(b)
	return first != "" && second != "" && first != second
}

// id returns the ID of the path's mount, or "".
func id(path string) string {
	// Closing an ordinary descriptor would release the locks that SQLite holds on the file in this process.
	fd, err := unix.Open(path, unix.O_PATH|unix.O_CLOEXEC, 0)
	if err != nil {
		return ""
	}
	defer unix.Close(fd)
	info, _ := os.ReadFile(fmt.Sprint("/proc/self/fdinfo/", fd))
	for line := range strings.Lines(string(info)) {
		if number, ok := strings.CutPrefix(line, "mnt_id:"); ok {
			return strings.TrimSpace(number)
		}
	}
	return ""
}

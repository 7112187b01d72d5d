package mounts

import "golang.org/x/sys/unix"

// OutOfInodes reports whether the file system of a path has too few inodes for the files of a start.
func OutOfInodes(path string) bool {
	const needed = 8
	var fs unix.Statfs_t
	return unix.Statfs(path, &fs) == nil && fs.Files > 0 && fs.Ffree < needed // some file systems count none
}

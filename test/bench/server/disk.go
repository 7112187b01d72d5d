package server

import (
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"

	"golang.org/x/sys/unix"
)

// DiskUsed returns the bytes that are allocated for dir and everything in it. It may be called while a server uses dir.
func DiskUsed(dir string) (int64, error) {
	const block = 512 // the unit of st_blocks
	var sum int64
	err := filepath.WalkDir(dir, func(path string, _ fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		var stat unix.Stat_t
		if err := unix.Lstat(path, &stat); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return err
		}
		sum += stat.Blocks * block
		return nil
	})
	if err != nil {
		return 0, fmt.Errorf("measure the size of %s: %w", dir, err)
	}
	return sum, nil
}

package wal

import (
	"os"

	"golang.org/x/sys/unix"

	"github.com/keelson-io/keelson/internal/base/disk"
)

// openDirect opens a file for direct writes of single sectors. It returns nil unless statx reports that the file supports such writes.
// Just trying O_DIRECT is not enough: some file systems accept the flag although they report no support, and the flag slows their writes.
func openDirect(path string) *disk.File {
	var st unix.Statx_t
	err := unix.Statx(unix.AT_FDCWD, path, 0, unix.STATX_DIOALIGN, &st)
	if err != nil || st.Mask&unix.STATX_DIOALIGN == 0 || st.Dio_offset_align == 0 || max(st.Dio_offset_align, st.Dio_mem_align) > sectorBytes {
		return nil
	}
	f, err := disk.OpenFile(path, os.O_WRONLY|unix.O_DIRECT, 0)
	if err != nil {
		return nil // the caller then writes through the page cache
	}
	return f
}

// keepAccessTime stops reads from changing the file's access time. Verify reads after each write, and a new access time would cost a commit
// of the file system's journal. Only the file's owner and root may ask for that. For other users the function does nothing.
func keepAccessTime(f *disk.File) {
	if flags, err := unix.FcntlInt(f.Fd(), unix.F_GETFL, 0); err == nil {
		_, _ = unix.FcntlInt(f.Fd(), unix.F_SETFL, flags|unix.O_NOATIME)
	}
}

// sameInode reports whether a path is known to name the file. It asks for no times. If it did, Linux would give the next write an exact
// time, and log the inode for each one.
func sameInode(f *disk.File, path string) bool {
	var own, named unix.Statx_t
	return unix.Statx(int(f.Fd()), "", unix.AT_EMPTY_PATH, unix.STATX_INO, &own) == nil && unix.Statx(unix.AT_FDCWD, path, 0, unix.STATX_INO, &named) == nil &&
		own.Ino == named.Ino && own.Dev_major == named.Dev_major && own.Dev_minor == named.Dev_minor
}

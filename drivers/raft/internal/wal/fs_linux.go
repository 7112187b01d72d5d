package wal

import (
	"errors"
	"io/fs"
	"os"

	"golang.org/x/sys/unix"
)

// openDirect opens a file for direct writes of single sectors. It returns nil unless statx reports that the file supports such writes.
// Just trying O_DIRECT is not enough: some file systems accept the flag although they report no support, and the flag slows their writes.
func openDirect(path string) *os.File {
	var st unix.Statx_t
	err := unix.Statx(unix.AT_FDCWD, path, 0, unix.STATX_DIOALIGN, &st)
	if err != nil || st.Mask&unix.STATX_DIOALIGN == 0 || st.Dio_offset_align == 0 || max(st.Dio_offset_align, st.Dio_mem_align) > sectorBytes {
		return nil
	}
	f, err := os.OpenFile(path, os.O_WRONLY|unix.O_DIRECT, 0)
	if err != nil {
		return nil // the caller then writes through the page cache
	}
	return f
}

func (f osFile) Datasync() error {
	return f.retry("fdatasync", unix.Fdatasync)
}

// Allocate does nothing on a file system without fallocate.
func (f osFile) Allocate(size int64) error {
	err := f.retry("fallocate", func(fd int) error { return unix.Fallocate(fd, 0, 0, size) })
	if errors.Is(err, unix.EOPNOTSUPP) || errors.Is(err, unix.ENOSYS) || errors.Is(err, unix.EINVAL) {
		return nil
	}
	return err
}

func (f osFile) Uncache() {
	_ = f.retry("fadvise", func(fd int) error { return unix.Fadvise(fd, 0, 0, unix.FADV_DONTNEED) })
}

func (f osFile) retry(op string, do func(fd int) error) error {
	c, err := f.SyscallConn()
	if err != nil {
		return err
	}
	var doErr error
	err = c.Control(func(fd uintptr) {
		for {
			if doErr = do(int(fd)); !errors.Is(doErr, unix.EINTR) {
				return
			}
		}
	})
	if err == nil && doErr != nil {
		err = &fs.PathError{Op: op, Path: f.Name(), Err: doErr}
	}
	return err
}

// sameInode reports whether a path is known to name the file. It asks for no times. If it did, Linux would give the next write an exact
// time, and log the inode for each one.
func sameInode(f *os.File, path string) bool {
	var own, named unix.Statx_t
	return unix.Statx(int(f.Fd()), "", unix.AT_EMPTY_PATH, unix.STATX_INO, &own) == nil && unix.Statx(unix.AT_FDCWD, path, 0, unix.STATX_INO, &named) == nil &&
		own.Ino == named.Ino && own.Dev_major == named.Dev_major && own.Dev_minor == named.Dev_minor
}

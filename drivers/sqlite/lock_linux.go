package sqlite

import (
	"errors"
	"os"

	"golang.org/x/sys/unix"
)

// lockByte is the offset of the byte that yieldToSQLite locks. It lies beyond SQLite's locks and beyond all data, because a lock on SMB
// also blocks reads and writes through other descriptors. All versions must use the same offset.
const lockByte = 1 << 60

// yieldToSQLite exchanges the flock on f for a lock on one byte, if the flock would block SQLite's own locks. The new lock has the same
// mode ("how"). Like a flock it belongs to the open file, so closing another descriptor does not release it.
//
// Another process may take the flock during the exchange. It then makes the same exchange, and only one of the two gets the byte. The
// other gets EWOULDBLOCK.
func yieldToSQLite(f *os.File, how int) error {
	if !flockCoversBytes(f) {
		return nil
	}
	if err := flock(f, unix.LOCK_UN); err != nil {
		return err
	}
	lock := unix.Flock_t{Type: unix.F_WRLCK, Start: lockByte, Len: 1}
	if how == unix.LOCK_SH {
		lock.Type = unix.F_RDLCK
	}
	for {
		switch err := unix.FcntlFlock(f.Fd(), unix.F_OFD_SETLK, &lock); {
		case errors.Is(err, unix.EACCES): // POSIX allows this error for a lock that is held, and SMB uses it
			return unix.EWOULDBLOCK
		case !errors.Is(err, unix.EINTR):
			return err
		}
	}
}

// flockCoversBytes reports whether the file system treats the flock on f as an fcntl lock on the whole file.
func flockCoversBytes(f *os.File) bool {
	// Do not probe NFS and SMB. Their clients may keep locks to themselves for a while, and the conflict appears only later.
	var fs unix.Statfs_t
	if unix.Fstatfs(int(f.Fd()), &fs) == nil {
		switch uint32(fs.Type) {
		case unix.NFS_SUPER_MAGIC, unix.CIFS_SUPER_MAGIC, unix.SMB2_SUPER_MAGIC:
			return true
		}
	}
	probe := unix.Flock_t{Type: unix.F_WRLCK, Start: lockByte, Len: 1}
	return unix.FcntlFlock(f.Fd(), unix.F_GETLK, &probe) == nil && probe.Type != unix.F_UNLCK
}

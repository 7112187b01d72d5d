package sqlite

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"syscall"

	"github.com/keelson-io/keelson/drivers"
)

// lockFile opens and locks the database file. The lock is exclusive, or shared if readOnly is set.
//
// lockFile uses flock on the file itself. The kernel releases this lock when the process dies. Unlike a lock file, the lock cannot be
// deleted by a cleanup job. The lock also covers other paths to the file, such as links and bind mounts.
//
// SQLite also takes fcntl locks, which do not conflict with flock. Those locks alone would not be enough, because a process loses
// them when it closes any descriptor of the file. That would happen after a second Open in the same process, which fails with
// ErrLocked and closes its descriptor.
//
// On NFS and SMB the two kinds of locks do conflict. There lockFile exchanges the flock for another lock: see yieldToSQLite.
func lockFile(path string, readOnly bool) (*os.File, error) {
	flag, how := os.O_RDWR, syscall.LOCK_EX
	if readOnly {
		flag, how = os.O_RDONLY, syscall.LOCK_SH
	}
	f, err := os.OpenFile(path, flag, 0)
	if err != nil {
		if errors.Is(err, fs.ErrPermission) || errors.Is(err, syscall.EROFS) {
			return nil, readOnlyError(err)
		}
		return nil, err
	}
	if err = flock(f, how|syscall.LOCK_NB); err == nil {
		err = yieldToSQLite(f, how)
	}
	if err != nil {
		if errors.Is(err, syscall.EWOULDBLOCK) {
			err = fmt.Errorf("%w: stop the server that uses %s, or choose another data directory", drivers.ErrLocked, path)
		}
		return nil, errors.Join(err, f.Close())
	}
	// The file may have been replaced between open and flock.
	if err := samePath(f, path); err != nil {
		return nil, errors.Join(err, f.Close())
	}
	return f, nil
}

func flock(f *os.File, how int) error {
	for {
		err := syscall.Flock(int(f.Fd()), how)
		if !errors.Is(err, syscall.EINTR) {
			return err
		}
	}
}

func samePath(f *os.File, path string) error {
	a, err := f.Stat()
	if err != nil {
		return err
	}
	b, err := os.Stat(path)
	if err != nil {
		return err
	}
	if !os.SameFile(a, b) {
		return fmt.Errorf("%w: %s was replaced while it was open", drivers.ErrLocked, path)
	}
	return nil
}

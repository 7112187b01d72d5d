package restore

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"syscall"

	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/owner"
	"github.com/keelson-io/keelson/internal/base/syncdir"
	"github.com/keelson-io/keelson/internal/node/datadir"
)

// ErrBusy means that another process is already restoring to the same directory.
var ErrBusy = errors.New("another restore to it is running")

// lockSuffix turns a directory's path into the path of its lock file. The lock file is next to the directory, not inside it.
// NFS is the reason for both the file and its place:
//   - Other hosts see a lock only on a file that is open for writing, so the directory itself cannot be locked.
//     (With the mount options nolock or local_lock, other hosts see no locks at all.)
//   - NFS keeps a removed file under another name while the file is open. So a lock file inside the directory would keep the directory
//     from being removed.
const lockSuffix = ".lock"

// hold creates dir if needed, and locks it until the returned function is called or the process ends.
// The lock stays valid if the parent directory is renamed.
func hold(dir string) (release func(), err error) { return holdBy(dir, flock) }

func flock(f *os.File) error { return syscall.Flock(int(f.Fd()), syscall.LOCK_EX|syscall.LOCK_NB) }

// holdBy implements hold, with a replaceable lock function. That function must return EWOULDBLOCK if the file is already locked.
func holdBy(dir string, by func(*os.File) error) (release func(), err error) {
	for {
		if err := syncdir.MkdirAll(filepath.Dir(dir)); err != nil {
			return nil, err
		}
		held, err := lock(dir+lockSuffix, by)
		if errors.Is(err, errMoved) {
			continue
		}
		if err != nil {
			return nil, fmt.Errorf("restore to %s: %w", dir, err)
		}
		if err := syncdir.MkdirAll(dir); err != nil {
			return nil, errors.Join(err, os.Remove(held.Name()), held.Close())
		}
		return func() { disk.Locked{File: held}.Close() }, nil
	}
}

// empty removes the contents of a locked directory.
func empty(dir string) error {
	left, err := os.ReadDir(dir)
	for _, e := range left {
		err = errors.Join(err, os.RemoveAll(filepath.Join(dir, e.Name())))
	}
	return err
}

// removeHeld removes dir, which must be empty, and then its lock file. Once the lock file is gone, another process can lock dir.
func removeHeld(dir string) error {
	for _, path := range []string{dir, dir + lockSuffix} {
		if err := os.Remove(path); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return err
		}
	}
	return nil
}

// errMoved means that a file was renamed or removed before it was locked.
var errMoved = errors.New("the file is no longer there")

// lock creates a file if needed, locks it, and checks that it is still at path.
func lock(path string, by func(*os.File) error) (*os.File, error) {
	file, err := owner.OpenFile(path, os.O_CREATE|os.O_RDWR|syscall.O_NOFOLLOW, 0o600)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, errMoved // its directory is gone
	}
	if err != nil {
		return nil, err
	}
	err = by(file)
	var mine os.FileInfo
	if err == nil {
		mine, err = file.Stat()
	}
	if err == nil {
		err = datadir.LeadsTo(path, mine)
	}
	switch {
	case errors.Is(err, syscall.EWOULDBLOCK):
		err = ErrBusy
	case errors.As(err, new(*datadir.AlteredError)), errors.Is(err, syscall.ESTALE): // the last holder, maybe on another host, has removed the file
		err = errMoved
	}
	if err != nil {
		return nil, errors.Join(err, file.Close())
	}
	return file, nil
}

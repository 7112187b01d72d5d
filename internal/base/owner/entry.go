package owner

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"runtime"
	"strings"

	"golang.org/x/sys/unix"
)

// An entry is a name in an open directory. A rename or a link cannot put another directory in its place.
type entry struct {
	path, name string
	dir        int
	// These describe the directory.
	uid, gid uint32
	sticky   bool
}

func openEntry(path string) (*entry, error) {
	// Split, unlike Dir, leaves ".." to the kernel, which follows symbolic links first.
	dir, name := filepath.Split(strings.TrimRight(path, string(filepath.Separator)))
	e := &entry{path: path, name: name}
	err := uninterrupted(func() (err error) {
		e.dir, err = unix.Open(cmp.Or(dir, "."), unix.O_PATH|unix.O_DIRECTORY|unix.O_CLOEXEC, 0)
		return err
	})
	if err != nil {
		return nil, &fs.PathError{Op: "open", Path: dir, Err: err}
	}
	var s unix.Stat_t
	if err := uninterrupted(func() error { return unix.Fstat(e.dir, &s) }); err != nil {
		e.close()
		return nil, &fs.PathError{Op: "stat", Path: dir, Err: err}
	}
	e.uid, e.gid, e.sticky = s.Uid, s.Gid, s.Mode&unix.S_ISVTX != 0
	return e, nil
}

// foreignEntry returns the entry of a path that must get the owner of its directory, or nil. Package os reports a directory that cannot be
// opened.
func foreignEntry(path string) *entry {
	if !InCommand() {
		return nil
	}
	e, err := openEntry(path)
	if err != nil {
		return nil
	}
	if !e.passesOn() || e.name == "" {
		e.close()
		return nil
	}
	return e
}

func (e *entry) passesOn() bool { return e.uid != 0 && !e.sticky }

func (e *entry) close() { _ = unix.Close(e.dir) }

func (e *entry) open(flag int, perm fs.FileMode) (*os.File, error) {
	var fd int
	err := uninterrupted(func() (err error) {
		fd, err = unix.Openat(e.dir, e.name, flag|unix.O_CLOEXEC, uint32(perm.Perm()))
		return err
	})
	if err != nil {
		return nil, err
	}
	return os.NewFile(uintptr(fd), e.path), nil
}

var errLinked = errors.New("it is a link or a special file, which root must not change for another user: remove it")

// openItself opens a directory, or a regular file that has no other name.
func (e *entry) openItself(flag int) (*os.File, *unix.Stat_t, error) {
	f, err := e.open(flag|unix.O_NOFOLLOW|unix.O_NONBLOCK, 0)
	if errors.Is(err, unix.ELOOP) {
		err = errLinked
	}
	if err != nil {
		return nil, nil, &fs.PathError{Op: "open", Path: e.path, Err: err}
	}
	// Count the names by a second look-up. A link that was removed after the open would pass for the only name.
	var opened, named unix.Stat_t
	err = cmp.Or(unix.Fstat(int(f.Fd()), &opened), unix.Fstatat(e.dir, e.name, &named, unix.AT_SYMLINK_NOFOLLOW))
	kind := named.Mode & unix.S_IFMT
	same := opened.Dev == named.Dev && opened.Ino == named.Ino
	if err == nil && !(same && (kind == unix.S_IFDIR || kind == unix.S_IFREG && named.Nlink == 1)) {
		err = errLinked
	}
	if err != nil {
		_ = f.Close() // nothing was written
		return nil, nil, &fs.PathError{Op: "open", Path: e.path, Err: err}
	}
	return f, &opened, nil
}

// asOwner calls do while the thread has the file permissions of the directory's owner, in place of root's.
func (e *entry) asOwner(do func() error) error {
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	// Unlike those of package syscall, these calls change only this thread. Root can always undo them.
	if groups, err := unix.Getgroups(); err == nil && unix.Setgroups(nil) == nil { // a user namespace may forbid it
		defer unix.Setgroups(groups)
	}
	gid, _ := unix.SetfsgidRetGid(int(e.gid))
	defer unix.Setfsgid(gid)
	uid, _ := unix.SetfsuidRetUid(int(e.uid))
	defer unix.Setfsuid(uid)
	if now, _ := unix.SetfsuidRetUid(int(e.uid)); uint32(now) != e.uid { // setfsuid reports no failure
		return fmt.Errorf("act as that user: %w", unix.EPERM)
	}
	return do()
}

// uninterrupted repeats a system call after a signal, as package os does. Shares need that.
func uninterrupted(call func() error) error {
	for {
		if err := call(); err != unix.EINTR {
			return err
		}
	}
}

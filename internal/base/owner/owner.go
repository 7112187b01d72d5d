// Package owner keeps root's commands from leaving files that a server of another user cannot use. It knows nothing of the project.
//
// Code that creates files for a server calls this package in place of package os. Temporary files, and files that users name for
// themselves, stay with package os.
//
// # New files
//
// During a command of root, a new file or directory gets the owner and the group of the directory in which it is created. Root's own
// directories and sticky ones, such as /tmp, pass nothing on. Outside of a command, and for other users, OpenFile, CreateTemp, WriteFile and
// Mkdir are those of package os. So a server that runs as root keeps its files.
//
// The file is created with the owner's permissions. So no crash leaves it to root, and a link that the owner has planted leads only to
// files that the owner could write anyway. If that is impossible, root creates the file, and the command ends with a warning. The server
// may be root too, so this is no failure.
//
// # Existing files
//
// The other functions change an existing file. They do not follow a link to it, and refuse a file with a second name. The new owner
// comes from the directory that really holds the file, or from a sibling there. GiveLike and GiveEmptyLike have conditions of their own.
//
// All functions are safe for concurrent use.
package owner

import (
	"cmp"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"os/user"
	"path/filepath"
	"runtime"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"

	"golang.org/x/sys/unix"
)

// The state belongs to the process, as its user does. Only tests run several commands at once.
var (
	commands atomic.Int32
	mu       sync.Mutex
	warning  string
)

// BeginCommand makes root's new files get the owner of their directory, until end is called. end returns what the user must be told, or "".
func BeginCommand() (end func() (warning string)) {
	if os.Geteuid() != 0 {
		return func() string { return "" }
	}
	commands.Add(1)
	return func() string {
		commands.Add(-1)
		mu.Lock()
		defer mu.Unlock()
		text := warning
		warning = ""
		return text
	}
}

// InCommand reports whether root is running a command.
func InCommand() bool { return commands.Load() > 0 }

// Warn sets the warning with which the command ends. The first one counts, because it names the topmost path.
func Warn(text string) {
	mu.Lock()
	defer mu.Unlock()
	if warning == "" {
		warning = text
	}
}

// Name returns the name of a user, or else the number.
func Name(uid uint32) string {
	id := strconv.FormatUint(uint64(uid), 10)
	if u, err := user.LookupId(id); err == nil {
		return u.Username
	}
	return id
}

// OpenFile is like os.OpenFile.
func OpenFile(path string, flag int, perm fs.FileMode) (*os.File, error) {
	if flag&os.O_CREATE == 0 {
		return os.OpenFile(path, flag, perm)
	}
	e := foreignEntry(path)
	if e == nil {
		return os.OpenFile(path, flag, perm)
	}
	defer e.close()
	var f *os.File
	open := func(flag int) (err error) {
		if f != nil {
			_ = f.Close() // create has taken the empty file back
		}
		f, err = e.open(flag, perm)
		return err
	}
	err := e.create(func() error { return open(flag | os.O_EXCL) }, 0)
	if errors.Is(err, fs.ErrExist) && flag&os.O_EXCL == 0 {
		if err = e.asOwner(func() error { return open(flag) }); errors.Is(err, fs.ErrPermission) {
			return e.openLeftover(flag)
		}
	}
	if err != nil {
		return nil, &fs.PathError{Op: "open", Path: path, Err: err}
	}
	return f, nil
}

// openLeftover opens a file that the directory's owner cannot open. Root has usually left it there.
func (e *entry) openLeftover(flag int) (*os.File, error) {
	f, _, err := e.openItself(flag &^ (os.O_CREATE | os.O_TRUNC))
	if err != nil || flag&os.O_TRUNC == 0 {
		return f, err
	}
	if err := f.Truncate(0); err != nil {
		return nil, errors.Join(err, f.Close())
	}
	return f, nil
}

// CreateTemp is like os.CreateTemp. The pattern must have a "*".
func CreateTemp(dir, pattern string) (*os.File, error) {
	path := dir + string(filepath.Separator) + strings.Replace(pattern, "*", randomDigits(), 1)
	e := foreignEntry(path)
	if e == nil {
		return os.CreateTemp(dir, pattern)
	}
	e.close()
	return OpenFile(path, os.O_RDWR|os.O_CREATE|os.O_EXCL, 0o600)
}

// randomDigits returns so many digits that no name is taken.
func randomDigits() string {
	var b [16]byte
	_, _ = rand.Read(b[:]) // never fails
	for i := range b {
		b[i] = '0' + b[i]%10
	}
	return string(b[:])
}

// WriteFile is like os.WriteFile.
func WriteFile(path string, data []byte, perm fs.FileMode) error {
	f, err := OpenFile(path, os.O_WRONLY|os.O_CREATE|os.O_TRUNC, perm)
	if err != nil {
		return err
	}
	_, err = f.Write(data)
	return errors.Join(err, f.Close())
}

// Mkdir is like os.Mkdir.
func Mkdir(path string, perm fs.FileMode) error {
	e := foreignEntry(path)
	if e == nil {
		return os.Mkdir(path, perm)
	}
	defer e.close()
	mkdir := func() error {
		return uninterrupted(func() error { return unix.Mkdirat(e.dir, e.name, uint32(perm.Perm())) })
	}
	if err := e.create(mkdir, unix.AT_REMOVEDIR); err != nil {
		return &fs.PathError{Op: "mkdir", Path: path, Err: err}
	}
	return nil
}

var errRootLockedOut = errors.New("root could not use it then, as on NFS with root_squash")

// create calls makeIt as the directory's owner, so that no crash leaves the file to root. If that is impossible, it calls makeIt as root.
// unlinkFlag is the flag of unlinkat that removes the result.
func (e *entry) create(makeIt func() error, unlinkFlag int) error {
	cause := e.asOwner(makeIt)
	if cause == nil {
		if err := unix.Faccessat(e.dir, e.name, unix.R_OK, 0); !errors.Is(err, fs.ErrPermission) {
			return nil
		}
		if err := e.asOwner(func() error { return unix.Unlinkat(e.dir, e.name, unlinkFlag) }); err != nil {
			return err
		}
		cause = errRootLockedOut
	} else if !errors.Is(cause, fs.ErrPermission) {
		return cause
	}
	err := makeIt()
	var made unix.Stat_t
	if err == nil && unix.Fstatat(e.dir, e.name, &made, unix.AT_SYMLINK_NOFOLLOW) == nil && made.Uid == e.uid {
		return nil // the file system has one owner for all files
	}
	if err == nil || errors.Is(err, fs.ErrPermission) {
		Warn(fmt.Sprintf("%s could not be created for the user %s, who owns its directory: %v. A server that runs as %[2]s cannot use what "+
			"this command has written there. In that case remove it, and run the command as %[2]s", e.path, Name(e.uid), cause))
	}
	return err
}

// Give gives an existing file the owner and the group of its directory, unless that directory is root's or sticky. It also works outside of
// a command, but does nothing for other users than root.
func Give(path string) error {
	if os.Geteuid() != 0 {
		return nil
	}
	e, err := openEntry(path)
	if err != nil {
		return err
	}
	defer e.close()
	if !e.passesOn() {
		return nil
	}
	return e.change(access{uid: e.uid, gid: e.gid}, nil)
}

// GiveLike is like Give, but takes the owner from the directory model. The path's last element must be a name that only Keelson uses:
// another user may be able to redirect the elements before it.
func GiveLike(path, model string) error { return giveLike(path, model, nil) }

// GiveEmptyLike is like GiveLike for a directory with any name. It leaves a directory alone that is not empty.
func GiveEmptyLike(dir, model string) error {
	return giveLike(dir, model, func(f *os.File) bool {
		_, err := f.Readdirnames(1)
		return err == io.EOF
	})
}

func giveLike(path, model string, only func(*os.File) bool) error {
	if os.Geteuid() != 0 {
		return nil
	}
	like, err := openEntry(model + "/.")
	if err != nil {
		return err
	}
	like.close()
	if !like.passesOn() {
		return nil
	}
	e, err := openEntry(path)
	if err != nil {
		return err
	}
	defer e.close()
	return e.change(access{uid: like.uid, gid: like.gid}, only)
}

// Match gives a file or a directory the owner and the group of its sibling, which is a name in the same directory.
func Match(path, sibling string) error { return follow(path, sibling, 0) }

// Replace is like Match, and also copies the mode. It prepares a file that will take its sibling's place.
func Replace(path, sibling string) error {
	return follow(path, sibling, uint32(fs.ModePerm)|unix.S_ISGID)
}

// follow copies a sibling's owner, its group, and the given bits of its mode.
func follow(path, sibling string, bits uint32) error {
	e, err := openEntry(path)
	if err != nil {
		return err
	}
	defer e.close()
	var model unix.Stat_t
	if err := uninterrupted(func() error { return unix.Fstatat(e.dir, sibling, &model, 0) }); err != nil {
		return &fs.PathError{Op: "stat", Path: sibling, Err: err}
	}
	if model.Mode&unix.S_IFMT != unix.S_IFDIR {
		bits &^= unix.S_ISGID
	}
	return e.change(access{model.Uid, model.Gid, model.Mode & bits}, nil)
}

// access is an owner, a group and a mode. The mode 0 stands for the present one.
type access struct{ uid, gid, mode uint32 }

// change sets the access. If only is not nil, it must accept the open file.
func (e *entry) change(to access, only func(*os.File) bool) error {
	f, has, err := e.openItself(os.O_RDONLY)
	if err != nil {
		return err
	}
	defer f.Close()
	if only != nil && !only(f) {
		return nil
	}
	if to.mode != 0 && to.mode != has.Mode&^unix.S_IFMT {
		if err = unix.Fchmod(int(f.Fd()), to.mode); err != nil {
			err = &fs.PathError{Op: "chmod", Path: e.path, Err: err}
		}
	}
	if has.Uid != to.uid || has.Gid != to.gid {
		err = errors.Join(err, f.Chown(int(to.uid), int(to.gid)))
	}
	return err
}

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

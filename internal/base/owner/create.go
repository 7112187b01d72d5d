package owner

import (
	"crypto/rand"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"golang.org/x/sys/unix"
)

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

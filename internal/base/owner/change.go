package owner

import (
	"errors"
	"io"
	"io/fs"
	"os"

	"golang.org/x/sys/unix"
)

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

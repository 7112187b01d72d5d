package setupcmd

import (
	"errors"
	"fmt"
	"os"
	"os/user"
	"strconv"
	"syscall"

	"github.com/keelson-io/keelson/internal/base/mounts"
)

// This file knows what the service may do.

// account is the user and the group of the server.
type account struct{ uid, gid int }

func (a account) String() string {
	id := strconv.Itoa(a.uid)
	if u, err := user.LookupId(id); err == nil {
		return fmt.Sprintf("the user %s (ID %s)", u.Username, id)
	}
	return "the user with ID " + id
}

// isOther reports whether the caller is root, and the server is not.
func (a account) isOther() bool { return a.uid != os.Geteuid() }

// act calls fn with the permissions of the account. So access lists and file servers decide as they will for the service.
func (a account) act(fn func() error) (err error) {
	if !a.isOther() {
		return fn()
	}
	uid, gid := os.Geteuid(), os.Getegid()
	groups, err := syscall.Getgroups()
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, syscall.Seteuid(uid), syscall.Setegid(gid), syscall.Setgroups(groups)) }()
	if err := errors.Join(syscall.Setgroups(a.groups()), syscall.Setegid(a.gid), syscall.Seteuid(a.uid)); err != nil {
		return fmt.Errorf("act as %v: %w", a, err)
	}
	return fn()
}

func (a account) groups() []int {
	groups := []int{a.gid}
	if u, err := user.LookupId(strconv.Itoa(a.uid)); err == nil {
		ids, _ := u.GroupIds() // the user's own group remains
		for _, id := range ids {
			if n, err := strconv.Atoi(id); err == nil {
				groups = append(groups, n)
			}
		}
	}
	return groups
}

// give makes the account the owner of a path.
func (a account) give(path string) error {
	if !a.isOther() {
		return nil
	}
	return os.Lchown(path, a.uid, a.gid)
}

// serviceCanRead reports whether the service can read a file for as long as it runs.
func (s *setup) serviceCanRead(path string) bool {
	info, err := os.Stat(path)
	if err != nil || !info.Mode().IsRegular() || mounts.Within(path, "/dev") || mounts.Within(path, "/proc") {
		return false
	}
	if b := s.sandbox.BarrierTo(path); b != nil && b.Hides {
		return false
	}
	return s.service.act(func() error {
		f, err := os.Open(path)
		if err != nil {
			return err
		}
		return f.Close()
	}) == nil
}

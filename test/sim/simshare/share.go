// Package simshare is a directory that several machines share, on a simdisk.Disk. All have it at the same path, as the manual asks.
// Each operation goes to the hook of the process that makes it, which the package knows by a label of its goroutine.
//
// The share shows each change to all processes at once, so it lacks the caches of NFS. It loses its power only together with all its users.
// A real file server would not lose a rename that it has confirmed to a client that still runs. The goroutines of a killed process can
// still create folders and unfinished files, because package disk does not see that.
//
// All methods are safe for concurrent use.
package simshare

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"runtime"
	"runtime/pprof"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/test/sim/simdisk"
)

// top is the folder of the share that its owner has made for Keelson. All names are relative to it.
const top = "keelson"

// Read is the disk.Kind with which a hook is told of a read or a listing.
const Read disk.Kind = "read"

// Hook is called before each operation, and may block. If it returns an error, the operation fails with it.
type Hook func(disk.Op) error

// Late is the error of a hook for an operation that takes effect, while its response is lost.
type Late struct{ syscall.Errno }

// Share is the file server.
type Share struct {
	mountPoint string // a symbolic link to the disk's directory

	mu       sync.Mutex
	disk     *simdisk.Disk
	users    map[string]Hook // by label; nil after the end of a process
	unmounts int
	removed  map[string]int64 // the sizes of the files that were removed
}

// New makes a share in a new directory, and mounts it at a new path.
func New(dir, mountPoint string, seed uint64) (*Share, error) {
	if err := errors.Join(os.MkdirAll(filepath.Join(dir, top), 0o700), os.Symlink(dir, mountPoint)); err != nil {
		return nil, err
	}
	s := &Share{mountPoint: mountPoint, disk: simdisk.New(dir, seed), users: map[string]Hook{}, removed: map[string]int64{}}
	disk.Mount(mountPoint, device{s})
	return s, nil
}

// Path returns the folder that the processes may use.
func (s *Share) Path() string { return filepath.Join(s.mountPoint, top) }

func (s *Share) present() *simdisk.Disk {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.disk
}

// SetFree is like simdisk.Disk.SetFree.
func (s *Share) SetFree(bytes int64) { s.present().SetFree(bytes) }

// CutPower ends all users, and loses what was not synced. The share then lies in a new directory.
func (s *Share) CutPower(dir string) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	for label := range s.users {
		s.users[label] = nil
	}
	old := s.disk
	s.disk = old.Crash(simdisk.PowerCut, dir)
	old.Close()
	if s.unmounts == 0 {
		if err := errors.Join(os.Symlink(dir, s.mountPoint+".new"), os.Rename(s.mountPoint+".new", s.mountPoint)); err != nil {
			return err
		}
	}
	os.RemoveAll(old.Dir()) // it only takes room
	return nil
}

// Unmount takes the share from all machines until mount is called. That fails if a process has meanwhile created the path on its own disk.
func (s *Share) Unmount() (mount func() error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.unmounts++; s.unmounts == 1 {
		os.Remove(s.mountPoint)
	}
	return func() error {
		s.mu.Lock()
		defer s.mu.Unlock()
		if s.unmounts--; s.unmounts > 0 {
			return nil
		}
		return os.Symlink(s.disk.Dir(), s.mountPoint)
	}
}

// User is a process that uses the share. A nil User stands for one that does not.
type User struct {
	share *Share
	label string
}

// NewUser returns a process whose operations go to a hook.
func (s *Share) NewUser(hook Hook) *User {
	s.mu.Lock()
	defer s.mu.Unlock()
	u := &User{s, fmt.Sprint(len(s.users))}
	s.users[u.label] = hook
	return u
}

// Run calls f as the process. The goroutines that f starts belong to it too.
func (u *User) Run(f func()) {
	if u == nil {
		f()
		return
	}
	pprof.Do(context.Background(), pprof.Labels("share", u.label), func(context.Context) { f() })
}

// End makes all further operations of the process fail, and those that are in its hook.
func (u *User) End() {
	if u != nil {
		u.share.mu.Lock()
		defer u.share.mu.Unlock()
		u.share.users[u.label] = nil
	}
}

var labelInStack = regexp.MustCompile(`^goroutine .* \{share: (\d+)`)

// ask calls the hook of the calling goroutine's process.
func (s *Share) ask(op disk.Op) error {
	var stack [128]byte
	found := labelInStack.FindSubmatch(stack[:runtime.Stack(stack[:], false)])
	if found == nil {
		panic("simshare: a goroutine of no process uses the share")
	}
	hook := func() Hook {
		s.mu.Lock()
		defer s.mu.Unlock()
		return s.users[string(found[1])]
	}
	var fault error
	if before := hook(); before != nil {
		fault = before(op)
	}
	if hook() == nil {
		return syscall.ESTALE
	}
	return fault
}

// device implements disk.Device.
type device struct{ *Share }

func (d device) server() disk.Device { return disk.At(d.present().Dir()) }

func (d device) Opened(*os.File) {} // the product writes to a share without disk.File

func (d device) Room() (free, total int64) { return d.server().Room() }

func (d device) Read(path string) error {
	op := disk.Op{Kind: Read, Path: path}
	return failure(op, d.ask(op))
}

func (d device) Do(c disk.Call) error {
	fault := d.ask(c.Op)
	if _, late := errors.AsType[Late](fault); fault != nil && !late {
		return failure(c.Op, fault)
	}
	if c.Kind == disk.Sync {
		_ = os.Chtimes(c.Path, time.Time{}, time.Now()) // the kernel has used the real clock
	}
	before, _ := os.Stat(c.Path)
	err := d.server().Do(c)
	if c.Kind == disk.Remove && err == nil && before != nil {
		d.noteRemoval(strings.TrimPrefix(c.Path, d.Path()+"/"), before.Size())
	}
	return cmp.Or(err, failure(c.Op, fault))
}

func (s *Share) noteRemoval(name string, size int64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.removed[name] = size
}

func failure(op disk.Op, err error) error {
	if late, ok := errors.AsType[Late](err); ok {
		err = late.Errno
	}
	if err == nil {
		return nil
	}
	return &fs.PathError{Op: op.Kind.String(), Path: op.Path, Err: err}
}

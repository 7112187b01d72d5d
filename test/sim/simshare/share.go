// Package simshare is a directory that several machines share, on a simdisk.Disk. Each process has a mount of its own, with its own
// faults. A mount is a symbolic link, so that it can vanish: the goroutines of a killed server then reach no file, even with package os.
//
// The share shows each change to all mounts at once, so it lacks the caches of NFS. It loses its power only together with all its users.
// A real file server would not lose a rename that it has confirmed to a client that still runs.
//
// All methods are safe for concurrent use.
package simshare

import (
	"cmp"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/test/sim/simdisk"
)

// Top is the folder of the share that its owner has made for Keelson. All names are relative to it.
const Top = "keelson"

// Read is the disk.Kind with which a hook is told of a read or a listing.
const Read disk.Kind = "read"

// Share is the file server.
type Share struct {
	mu      sync.Mutex
	disk    *simdisk.Disk
	mounts  map[*Mount]bool
	removed map[string]int64 // the sizes of the files that were removed
}

// New makes a share in a new directory.
func New(dir string, seed uint64) (*Share, error) {
	if err := os.MkdirAll(filepath.Join(dir, Top), 0o700); err != nil {
		return nil, err
	}
	return &Share{disk: simdisk.New(dir, seed), mounts: map[*Mount]bool{}, removed: map[string]int64{}}, nil
}

func (s *Share) present() *simdisk.Disk {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.disk
}

// SetFree is like simdisk.Disk.SetFree.
func (s *Share) SetFree(bytes int64) { s.present().SetFree(bytes) }

// CutPower ends all mounts, and loses what was not synced. The share then lies in a new directory.
func (s *Share) CutPower(dir string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for m := range s.mounts {
		m.close()
	}
	old := s.disk
	s.disk = old.Crash(simdisk.PowerCut, dir)
	old.Close()
	os.RemoveAll(old.Dir())
}

// Mount is one process's way to the share.
type Mount struct {
	share   *Share
	path    string
	hook    func(disk.Op) error
	unmount func()
	hidden  int // Share.mu guards it
}

// Mount makes the share appear at a new path. The hook is like that of simdisk.Disk.OnOp, but its error may be Late.
func (s *Share) Mount(path string, hook func(disk.Op) error) (*Mount, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	m := &Mount{share: s, path: path, hook: hook}
	m.unmount = disk.Mount(path, device{m})
	s.mounts[m] = true
	return m, os.Symlink(s.disk.Dir(), path)
}

// Late is the error of a hook for an operation that takes effect, while its response is lost.
type Late struct{ syscall.Errno }

// Path returns the mount point.
func (m *Mount) Path() string { return m.path }

// Close takes the share away for good. A nil Mount is allowed.
func (m *Mount) Close() {
	if m != nil {
		m.share.mu.Lock()
		defer m.share.mu.Unlock()
		m.close()
	}
}

func (m *Mount) close() {
	if m.share.mounts[m] {
		delete(m.share.mounts, m)
		m.unmount()
		os.RemoveAll(m.path)
		_ = os.WriteFile(m.path, nil, 0o600) // nobody can create a directory there
	}
}

// Hide unmounts the share until end is called. That returns an error if the process has meanwhile created the path on its own disk.
func (m *Mount) Hide() (end func() error) {
	s := m.share
	s.mu.Lock()
	defer s.mu.Unlock()
	if m.hidden++; m.hidden == 1 && s.mounts[m] {
		os.Remove(m.path)
	}
	return func() error {
		s.mu.Lock()
		defer s.mu.Unlock()
		if m.hidden--; m.hidden > 0 || !s.mounts[m] {
			return nil
		}
		return os.Symlink(s.disk.Dir(), m.path)
	}
}

// device implements disk.Device.
type device struct{ *Mount }

// server returns the device of the file server, or nil if the mount has ended.
func (d device) server() disk.Device {
	s := d.share
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.mounts[d.Mount] {
		return nil
	}
	return disk.At(s.disk.Dir())
}

func (d device) Opened(*os.File) {} // the product writes to a share without disk.File

func (d device) Room() (free, total int64) {
	if server := d.server(); server != nil {
		return server.Room()
	}
	return 0, 0
}

func (d device) Read(path string) error {
	return failure(disk.Op{Kind: Read, Path: path}, d.hook(disk.Op{Kind: Read, Path: path}))
}

func (d device) Do(c disk.Call) error {
	fault := d.hook(c.Op)
	late, isLate := errors.AsType[Late](fault)
	server := d.server()
	switch {
	case server == nil:
		return failure(c.Op, syscall.ESTALE)
	case isLate:
		fault = late.Errno
	case fault != nil:
		return failure(c.Op, fault)
	}
	if c.Kind == disk.Sync {
		_ = os.Chtimes(c.Path, time.Time{}, time.Now()) // the kernel has used the real clock
	}
	before, _ := os.Stat(c.Path)
	err := server.Do(c)
	if c.Kind == disk.Remove && err == nil && before != nil {
		d.share.noteRemoval(strings.TrimPrefix(c.Path, filepath.Join(d.path, Top)+"/"), before.Size())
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

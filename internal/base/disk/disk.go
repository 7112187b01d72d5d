// Package disk changes files, and lets a simulated device stand in for the disk below a directory. It knows nothing of the project.
// It also measures the free space, and makes temporary directories.
//
// The path chooses the device, as on a real machine. Files are always real files, so locks, listings and the reads of small files use package os.
//
// # Invariants
//
//   - Without a device, each function makes the same system calls as its namesake in package os, or in package owner if it creates a file.
//     The look-up costs one atomic load.
//   - Every sync goes through this package. A device takes all other data for unsynced, and may lose them.
//   - While a File is in use, all writes to that file go through a File. Files that are written in other ways are synced by SyncFile or
//     SyncBy.
//   - Any operation may sleep on a device. So a lock that is held across one must come from package wait.
//
// All functions are safe for concurrent use.
package disk

import (
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"

	"github.com/keelson-io/keelson/internal/base/owner"
)

// A Device decides the outcome of each operation on the files below a directory. Its methods are called concurrently.
type Device interface {
	// Opened announces a new File. The file may have changed in ways that the device has not seen.
	Opened(f *os.File)
	// Do performs a call, or a part of it, or nothing. It may block.
	Do(c Call) error
	// Read decides whether a read of a file works. It may block.
	Read(path string) error
	// Room returns the free bytes and the size of the device.
	Room() (free, total int64)
}

// Kind says what an operation does.
type Kind string

// These are the kinds of operation.
const (
	Write    Kind = "write"
	Truncate Kind = "truncate"
	Allocate Kind = "allocate"
	Sync     Kind = "sync"
	SyncDir  Kind = "syncdir"
	Create   Kind = "create"
	Mkdir    Kind = "mkdir"
	Rename   Kind = "rename"
	Link     Kind = "link"
	Remove   Kind = "remove"
)

func (k Kind) String() string { return string(k) }

// An Op describes a change.
type Op struct {
	Kind Kind
	// Path names the file or directory. For a rename or a link it is the new name.
	Path string
	// Offset and Size are the range of a write. For a truncation or an allocation, Size is the new length.
	Offset, Size int64
}

// A Call is an operation that waits for a device.
type Call struct {
	Op
	// File is the open file. It is nil for an operation on a name, and for SyncBy.
	File *os.File
	// Data are the bytes of a write. The device sets *Written to the number that it has written.
	Data    []byte
	Written *int
	// Unseen is set for the sync of a file whose writes have bypassed the device.
	Unseen bool
	// Run performs an operation that has no File.
	Run func() error
}

type mount struct {
	prefix string // an absolute path that ends in a separator
	device Device
}

var (
	mounting sync.Mutex // serializes changes of mounted
	mounted  atomic.Pointer[[]*mount]
)

// Mount puts a directory on a device, until unmount is called. Open files keep their device. A later mount hides an earlier one.
// Paths are compared as text, so a symbolic link does not lead onto the device.
func Mount(dir string, device Device) (unmount func()) {
	m := &mount{prefixOf(dir), device}
	changeMounts(func(all []*mount) []*mount { return slices.Insert(all, 0, m) })
	return func() {
		changeMounts(func(all []*mount) []*mount {
			return slices.DeleteFunc(all, func(other *mount) bool { return other == m })
		})
	}
}

func changeMounts(change func([]*mount) []*mount) {
	mounting.Lock()
	defer mounting.Unlock()
	var all []*mount
	if old := mounted.Load(); old != nil {
		all = slices.Clone(*old)
	}
	mounted.Store(new(change(all)))
}

// At returns the device of a path, or nil if the path is on a real disk.
func At(path string) Device {
	all := mounted.Load()
	if all == nil {
		return nil
	}
	path = prefixOf(path)
	for _, m := range *all {
		if strings.HasPrefix(path, m.prefix) {
			return m.device
		}
	}
	return nil
}

func prefixOf(path string) string {
	if abs, err := filepath.Abs(path); err == nil {
		path = abs
	}
	return path + string(filepath.Separator)
}

// A File is an open file whose device sees each change. Its methods are like those of os.File.
type File struct {
	file   *os.File
	device Device // nil on a real disk
}

// OpenFile is like os.OpenFile.
func OpenFile(path string, flag int, perm fs.FileMode) (*File, error) {
	var f *os.File
	open := func() (err error) {
		f, err = owner.OpenFile(path, flag, perm)
		return err
	}
	var err error
	if flag&(os.O_CREATE|os.O_TRUNC) == 0 {
		err = open()
	} else {
		err = onPath(Create, path, open)
	}
	if err != nil {
		if f != nil {
			_ = f.Close() // the device has failed after the open; nothing was written
		}
		return nil, err
	}
	return Of(f), nil
}

// Of returns a File that shares the descriptor of f. Closing either closes both.
func Of(f *os.File) *File {
	device := At(f.Name())
	if device != nil {
		device.Opened(f)
	}
	return &File{f, device}
}

// SyncFile syncs a directory, or a file that was not written through a File.
func SyncFile(f *os.File) error {
	device := At(f.Name())
	if device == nil {
		return f.Sync()
	}
	op := Op{Kind: Sync, Path: f.Name()}
	if info, err := f.Stat(); err == nil && info.IsDir() {
		op.Kind = SyncDir
	}
	return device.Do(Call{Op: op, File: f, Unseen: true})
}

// ReadAt implements io.ReaderAt.
func (f *File) ReadAt(p []byte, offset int64) (int, error) {
	if f.device != nil {
		if err := f.device.Read(f.file.Name()); err != nil {
			return 0, err
		}
	}
	return f.file.ReadAt(p, offset)
}

// BeforeRead announces a read that does not use a File, such as one by a library. Only a simulated device returns an error.
func BeforeRead(path string) error {
	if device := At(path); device != nil {
		return device.Read(path)
	}
	return nil
}

// Stat describes the file.
func (f *File) Stat() (fs.FileInfo, error) { return f.file.Stat() }

// Fd returns the descriptor. The caller must not change the file through it.
func (f *File) Fd() uintptr { return f.file.Fd() }

// Close closes the file.
func (f *File) Close() error { return f.file.Close() }

// WriteAt implements io.WriterAt.
func (f *File) WriteAt(p []byte, offset int64) (int, error) {
	if f.device == nil {
		return f.file.WriteAt(p, offset)
	}
	var n int
	err := f.device.Do(Call{Op: Op{Write, f.file.Name(), offset, int64(len(p))}, File: f.file, Data: p, Written: &n})
	return n, err
}

// Truncate sets the file's length.
func (f *File) Truncate(size int64) error {
	if f.device == nil {
		return f.file.Truncate(size)
	}
	return f.onDevice(Truncate, size)
}

// Allocate reserves room for the first size bytes, and extends the file if needed. It does nothing on a file system without fallocate.
func (f *File) Allocate(size int64) error {
	if f.device == nil {
		return allocate(f.file, size)
	}
	return f.onDevice(Allocate, size)
}

// Sync is fsync.
func (f *File) Sync() error {
	if f.device == nil {
		return f.file.Sync()
	}
	return f.onDevice(Sync, 0)
}

// Datasync is fdatasync, where the system has it.
func (f *File) Datasync() error {
	if f.device == nil {
		return datasync(f.file)
	}
	return f.onDevice(Sync, 0)
}

// Uncache drops the file's pages from the system's cache, if it can.
func (f *File) Uncache() { uncache(f.file) }

func (f *File) onDevice(kind Kind, size int64) error {
	return f.device.Do(Call{Kind: kind, Path: f.file.Name(), Size: size, File: f.file})
}

// MakeDir is like os.Mkdir.
func MakeDir(path string, perm fs.FileMode) error {
	return onPath(Mkdir, path, func() error { return owner.Mkdir(path, perm) })
}

// RenameFile is like os.Rename.
func RenameFile(from, to string) error {
	return onPath(Rename, to, func() error { return os.Rename(from, to) })
}

// LinkFile is like os.Link.
func LinkFile(from, to string) error {
	return onPath(Link, to, func() error { return os.Link(from, to) })
}

// RemoveFile is like os.Remove.
func RemoveFile(path string) error {
	return onPath(Remove, path, func() error { return os.Remove(path) })
}

// SyncBy calls a library that writes and syncs a file by itself. A device takes the call for one atomic sync of that file.
// The library must not sleep or use this package.
func SyncBy(path string, library func() error) error { return onPath(Sync, path, library) }

func onPath(kind Kind, path string, run func() error) error {
	if device := At(path); device != nil {
		return device.Do(Call{Kind: kind, Path: path, Run: run})
	}
	return run()
}

// Locked is an open file that may have an flock.
type Locked struct{ *os.File }

// Close releases the lock, and closes the file. Closing alone is not enough while this process starts another program: the child
// shares the lock until its exec, so the next attempt to lock would fail.
func (f Locked) Close() error {
	_ = syscall.Flock(int(f.Fd()), syscall.LOCK_UN) // the close releases it too, if later
	return f.File.Close()
}

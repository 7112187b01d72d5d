package simdisk

import (
	"bytes"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"syscall"

	"github.com/keelson-io/keelson/internal/base/disk"
)

// Plenty is the value of SetFree for a disk that does not fill.
const Plenty = -1

// ErrCrashed is the error of every operation after Crash or Close. It wraps EIO.
var ErrCrashed = fmt.Errorf("the simulated disk is gone: %w", syscall.EIO)

const (
	totalBytes  = 100e9
	plentyBytes = 50e9
)

// A Disk simulates the device below one directory. Methods without an error result panic if the real file system fails.
type Disk struct {
	dir     string
	unmount func()

	mu       sync.Mutex
	rand     *rand.Rand
	hook     func(disk.Op) error
	readHook func(path string) error
	waiting  []*disk.Call // the calls that are in the hook
	crashed  bool
	capacity int64 // the limit on the sum of the files' lengths, or Plenty
	tree
}

// New mounts a Disk on an existing directory, all of whose content counts as durable.
func New(dir string, seed uint64) *Disk {
	d := newDisk(dir, seed)
	d.root = must(d.discover(d.dir))
	d.SyncAll()
	d.unmount = disk.Mount(d.dir, device{d})
	return d
}

func newDisk(dir string, seed uint64) *Disk {
	return &Disk{dir: must(filepath.Abs(dir)), unmount: func() {}, rand: rand.New(rand.NewPCG(seed, 0)), capacity: Plenty, tree: newTree()}
}

// Dir returns the directory.
func (d *Disk) Dir() string { return d.dir }

// Close unmounts the disk, and leaves the files. A disk that has crashed must be closed too, once its users have stopped.
func (d *Disk) Close() {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.unmount()
	d.crashed = true
	for _, n := range d.open {
		d.forget(n)
	}
	d.tree = tree{}
}

// OnOp sets a hook that is called before each change, without any lock of the disk. Nil removes it. The hook may block.
// It gets the present name of an open file.
//
// If the hook returns an error, the operation fails with it. A write may then have happened in part, and other operations not at all.
// If the disk crashes during the hook, the crash lands in the middle of the operation.
func (d *Disk) OnOp(hook func(disk.Op) error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.hook = hook
}

// OnRead is like OnOp, for reads. A failed read changes nothing.
func (d *Disk) OnRead(hook func(path string) error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.readHook = hook
}

// Late wraps the error of a hook. The operation then takes effect, and fails nevertheless.
func Late(err error) error { return lateError{err} }

type lateError struct{ error }

func (e lateError) Unwrap() error { return e.error }

// SetFree sets the room that is left now. Removing or truncating a file adds to it. A negative number means plenty.
func (d *Disk) SetFree(bytes int64) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.capacity = Plenty
	if bytes >= 0 && !d.crashed {
		d.capacity = d.used() + bytes
	}
}

// free returns the room that is left. It is negative if unseen writes have taken too much.
func (d *Disk) free() int64 {
	if d.capacity == Plenty || d.crashed {
		return plentyBytes
	}
	return d.capacity - d.used()
}

// SyncAll makes everything durable. Call it after putting files on the disk that no power cut should take away.
func (d *Disk) SyncAll() {
	d.mu.Lock()
	defer d.mu.Unlock()
	check(d.catchUp())
	d.commit(func(*node) bool { return true })
	for _, n := range d.open {
		if n.content != nil {
			n.content.syncAll()
		}
	}
}

// catchUp finds all changes that have bypassed the disk.
func (d *Disk) catchUp() error {
	if d.crashed {
		return ErrCrashed
	}
	err := d.scan()
	for _, n := range d.open {
		err = errors.Join(err, n.compare())
	}
	return err
}

// FlipBit flips one bit of a file and of its durable state, in a sector that has data. It returns the offset of the byte.
func (d *Disk) FlipBit(path string) (int64, error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if err := d.catchUp(); err != nil {
		return 0, err
	}
	n, err := d.find(os.Stat(path))
	if err != nil {
		return 0, err
	}
	if n == nil || n.content == nil || len(n.content.cached) == 0 {
		return 0, fmt.Errorf("%s has no data on this disk", path)
	}
	used := n.content.cached
	i := slices.Sorted(maps.Keys(used))[d.rand.IntN(len(used))]
	offset := i*sectorBytes + int64(d.rand.IntN(len(bytes.TrimRight(used[i][:], "\x00"))))
	n.content.flip(offset, d.rand.UintN(8))
	return offset, n.store([]int64{i})
}

func check(errs ...error) {
	if err := errors.Join(errs...); err != nil {
		panic(err)
	}
}

func must[T any](v T, err error) T {
	check(err)
	return v
}

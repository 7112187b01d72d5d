package disk

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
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

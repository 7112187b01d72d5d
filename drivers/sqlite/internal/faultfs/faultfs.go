// Package faultfs is an SQLite VFS that injects disk faults in tests. It wraps the "unix-excl" VFS. A [Hook] sees each operation
// first, and may make it fail. A [Disk] simulates power loss.
//
// The process has only one hook, so tests that use it must not run in parallel.
package faultfs

// #cgo CFLAGS: -std=gnu99 -O1 -I${SRCDIR}/../memwal
// #include "shim.h"
import "C"

import (
	"errors"
	"sync"
	"syscall"
	"unsafe"
)

// Name is the VFS's name, once Register has been called.
const Name = "faultfs"

// Kind says what an operation does.
type Kind int

// These are the kinds of operation. Their values must match those in shim.c.
const (
	Write Kind = iota
	Sync
	Truncate // Offset is the new size
	Delete
	// Committed occurs when a transaction is in the WAL, but its COMMIT can still fail.
	Committed
	Read
	// Create and SyncDir come only from code that calls a Hook directly, not from SQLite.
	Create
	SyncDir // Path is the directory
)

// Op is an operation on a file.
type Op struct {
	Kind   Kind
	Path   string
	Offset int64
	Size   int
	Data   []byte // the bytes to write; valid during the call
}

// Verdict decides whether an operation fails. The zero Verdict lets it run.
type Verdict struct {
	// Errno, if set, makes the operation fail. A failed operation has no effect, except that a Write still writes Verdict.Part bytes.
	Errno syscall.Errno
	// Part is how many bytes of a Write are written before it fails.
	Part int
}

// Hook intercepts file operations. It must not use SQLite.
type Hook interface {
	Before(op Op) Verdict
	// Synced is called after a successful sync.
	Synced(path string)
}

var state struct {
	sync.Mutex
	hook Hook
}

// Register makes the VFS known to SQLite.
func Register() error {
	state.Lock()
	defer state.Unlock()
	if rc := C.faultfs_register(); rc != 0 {
		return errors.New("faultfs: there is no VFS unix-excl to stand before")
	}
	return nil
}

// Set installs the hook. Nil removes it.
func Set(h Hook) {
	state.Lock()
	defer state.Unlock()
	state.hook = h
}

func current() Hook {
	state.Lock()
	defer state.Unlock()
	return state.hook
}

//export faultfsVerdict
func faultfsVerdict(kind C.int, name *C.char, data unsafe.Pointer, n C.int, offset C.longlong) (C.int, C.int) {
	h := current()
	if h == nil || name == nil {
		return 0, 0
	}
	op := Op{Kind: Kind(kind), Path: C.GoString(name), Offset: int64(offset), Size: int(n)}
	if data != nil {
		op.Data = unsafe.Slice((*byte)(data), int(n))
	}
	v := h.Before(op)
	return C.int(v.Errno), C.int(v.Part)
}

//export faultfsSynced
func faultfsSynced(name *C.char) {
	if h := current(); h != nil && name != nil {
		h.Synced(C.GoString(name))
	}
}

// Package memwal is an SQLite VFS that keeps the write-ahead log (WAL) in memory. It wraps another VFS, and refuses SQLite's
// writes to the database file. The caller must copy the WAL into that file itself.
//
// The VFS also hides the database's rollback journal from SQLite: see fs_access.
package memwal

// #cgo CFLAGS: -std=gnu99 -O2 -D_FILE_OFFSET_BITS=64
// #cgo LDFLAGS: -lpthread
// #include <stdlib.h>
// #include "memwal.h"
import "C"

import (
	"errors"
	"fmt"
	"io"
	"strconv"
	"sync"
	"sync/atomic"
	"syscall"
	"unsafe"
)

var registering sync.Mutex

// Register registers a VFS that wraps the VFS named parent, and returns the new VFS's name. Each parent is wrapped only once per process.
func Register(parent string) (string, error) {
	registering.Lock()
	defer registering.Unlock()
	p := C.CString(parent)
	defer C.free(unsafe.Pointer(p))
	name := C.memwal_register(p)
	if name == nil {
		return "", fmt.Errorf("SQLite has no VFS %q to stand before", parent)
	}
	return C.GoString(name), nil
}

// WAL is the write-ahead log of one database. A connection selects a WAL by setting the URI parameter Param to the WAL's ID.
type WAL struct {
	wal *C.memwal
	id  int64
}

// Param is the URI parameter whose value is WAL.ID.
const Param = "memwal"

var ids atomic.Int64

// New returns an empty write-ahead log.
func New() (*WAL, error) {
	w := &WAL{id: ids.Add(1)}
	if w.wal = C.memwal_new(C.longlong(w.id)); w.wal == nil {
		return nil, errors.New("no memory for a write-ahead log")
	}
	return w, nil
}

// Prefetch sets the database's file descriptor for read-ahead hints to the kernel. Call Prefetch before the first connection.
func (w *WAL) Prefetch(fd uintptr) { C.memwal_prefetch(w.wal, C.int(fd)) }

// DropReadAhead makes each connection read the file again, instead of its read-ahead buffers. It may be called during reads and writes.
func (w *WAL) DropReadAhead() { C.memwal_drop_read_ahead(w.wal) }

// ID returns the value for Param.
func (w *WAL) ID() string { return strconv.FormatInt(w.id, 10) }

// ReadAt implements io.ReaderAt. It must not be called while a write transaction is open.
func (w *WAL) ReadAt(p []byte, at int64) (int, error) {
	if rc := C.memwal_read(w.wal, unsafe.Pointer(unsafe.SliceData(p)), C.int(len(p)), C.sqlite3_int64(at)); rc != 0 {
		return 0, io.ErrUnexpectedEOF
	}
	return len(p), nil
}

// Size returns how many bytes the WAL holds.
func (w *WAL) Size() int64 { return int64(C.memwal_size(w.wal)) }

// Frames returns the number of committed frames, and how many of them a checkpoint has copied. "PRAGMA wal_checkpoint(NOOP)" returns
// the same numbers, but needs SQLite 3.51. The first connection must have read the database, and must still be open. Frames must not be
// called during a write or a checkpoint.
func (w *WAL) Frames() (frames, copied int64, err error) {
	n := C.memwal_frames(w.wal)
	if n.frames < 0 {
		return 0, 0, errors.New("SQLite's index of the write-ahead log is missing, or has an unknown format")
	}
	return int64(n.frames), int64(n.copied), nil
}

// Settle lets SQLite complete a checkpoint without writing to the database file. It calls fn, which must run the checkpoint. While fn
// runs, SQLite's writes to that file report success but do nothing. The caller must already have copied all pages into the file.
func (w *WAL) Settle(fn func() error) error {
	C.memwal_settling(w.wal, 1)
	defer C.memwal_settling(w.wal, 0)
	return fn()
}

// FailedRead returns the offset and the error of the last read of the database that failed. The error is 0 if there is none.
func (w *WAL) FailedRead() (at int64, errno syscall.Errno) {
	failed := C.memwal_failed_read(C.longlong(w.id), 0)
	return int64(failed.at), syscall.Errno(failed.error)
}

// ForgetFailedRead resets FailedRead.
func (w *WAL) ForgetFailedRead() { C.memwal_failed_read(C.longlong(w.id), 1) }

// Free releases the WAL's memory. The caller must close all connections first.
func (w *WAL) Free() { C.memwal_free(w.wal) }

// Package memwal is a file system for SQLite, a VFS in front of another one, that keeps the write-ahead log of a database
// in memory and lets SQLite write nothing to the database itself. Whoever has the database open copies the log into it.
//
// SQLite does not see a rollback journal beside the database either: see fs_access.
package memwal

// #cgo CFLAGS: -std=gnu99 -O2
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
	"unsafe"
)

var registering sync.Mutex

// Register puts a VFS in front of the one named parent, once for the process, and returns its name.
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

// WAL is the write-ahead log of one database. The connections to it name it in their URI: see Param.
type WAL struct {
	wal *C.memwal
	id  int64
}

// Param is the name of the URI parameter that has ID.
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

// Prefetch names a descriptor of the database, through which the system is asked to read ahead. Call it before the first connection.
func (w *WAL) Prefetch(fd uintptr) { C.memwal_prefetch(w.wal, C.int(fd)) }

// ID returns what the connections name.
func (w *WAL) ID() string { return strconv.FormatInt(w.id, 10) }

// ReadAt implements io.ReaderAt. It must not be called while a transaction is open.
func (w *WAL) ReadAt(p []byte, at int64) (int, error) {
	if rc := C.memwal_read(w.wal, unsafe.Pointer(unsafe.SliceData(p)), C.int(len(p)), C.sqlite3_int64(at)); rc != 0 {
		return 0, io.ErrUnexpectedEOF
	}
	return len(p), nil
}

// Size returns how many bytes the log takes.
func (w *WAL) Size() int64 { return int64(C.memwal_size(w.wal)) }

// Settle runs fn, in which SQLite copies the log into the database. All of it is there already, so nothing is written.
func (w *WAL) Settle(fn func() error) error {
	C.memwal_settling(w.wal, 1)
	defer C.memwal_settling(w.wal, 0)
	return fn()
}

// Free gives the memory back. All connections must be closed.
func (w *WAL) Free() { C.memwal_free(w.wal) }

// Package diskvfs is an SQLite VFS for tests. It sends SQLite's own changes of files through package disk, so that a simulated disk can
// fail each of them. All else goes to the "unix-excl" VFS.
//
// Each change opens and closes its file, which releases SQLite's POSIX locks. The VFS must not be used within disk.SyncBy.
package diskvfs

// #cgo CFLAGS: -std=gnu99 -O1 -I${SRCDIR}/../memwal
// #include "shim.h"
import "C"

import (
	"errors"
	"os"
	"sync"
	"sync/atomic"
	"syscall"
	"unsafe"

	"github.com/keelson-io/keelson/internal/base/disk"
)

// Name is the VFS's name, once Register has been called.
const Name = "diskvfs"

var (
	registering sync.Mutex
	onCommit    atomic.Pointer[func()]
)

// Register makes the VFS known to SQLite.
func Register() error {
	registering.Lock()
	defer registering.Unlock()
	if rc := C.diskvfs_register(); rc != 0 {
		return errors.New("diskvfs: there is no VFS unix-excl to stand before")
	}
	return nil
}

// OnCommit sets a function that is called when a transaction is in the WAL, before its COMMIT returns. The process has only one.
func OnCommit(fn func()) (remove func()) {
	onCommit.Store(&fn)
	return func() { onCommit.Store(nil) }
}

//export diskvfsCommitted
func diskvfsCommitted() {
	if fn := onCommit.Load(); fn != nil {
		(*fn)()
	}
}

//export diskvfsWrite
func diskvfsWrite(name *C.char, data unsafe.Pointer, n C.int, offset C.longlong) C.int {
	return change(name, func(f *disk.File) error {
		_, err := f.WriteAt(C.GoBytes(data, n), int64(offset))
		return err
	})
}

//export diskvfsTruncate
func diskvfsTruncate(name *C.char, size C.longlong) C.int {
	return change(name, func(f *disk.File) error { return f.Truncate(int64(size)) })
}

//export diskvfsSync
func diskvfsSync(name *C.char) C.int { return change(name, (*disk.File).Sync) }

//export diskvfsRemove
func diskvfsRemove(name *C.char) C.int { return errnoOf(disk.RemoveFile(C.GoString(name))) }

func change(name *C.char, do func(*disk.File) error) C.int {
	f, err := disk.OpenFile(C.GoString(name), os.O_RDWR, 0)
	if err == nil {
		err = errors.Join(do(f), f.Close())
	}
	return errnoOf(err)
}

func errnoOf(err error) C.int {
	errno, ok := errors.AsType[syscall.Errno](err)
	if err != nil && !ok {
		errno = syscall.EIO
	}
	return C.int(errno)
}

// Package standin makes a local file system behave like another one, for tests. It intercepts system calls with seccomp, and needs
// Linux 5.5 but no privileges.
//
// A stand-in applies to the calling goroutine only, until its test ends. A test can have one stand-in; a subtest can have another.
// SlowSyncs is the exception: it is meant for a child process.
package standin

import (
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"sync"
	"testing"
	"unsafe"

	"golang.org/x/sys/unix"
)

// NFS turns flock on a file into a byte-range lock on the whole file, as Linux does on NFS and SMB. Such a lock conflicts with fcntl
// locks, even within one process.
func NFS(t *testing.T) {
	intercept(t, map[uint32]handler{unix.SYS_FLOCK: func(args [6]uint64) error {
		var st unix.Stat_t
		if unix.Fstat(int(args[0]), &st) != nil || st.Mode&unix.S_IFMT == unix.S_IFDIR {
			return errProceed
		}
		kinds := map[uint64]int16{unix.LOCK_SH: unix.F_RDLCK, unix.LOCK_EX: unix.F_WRLCK, unix.LOCK_UN: unix.F_UNLCK}
		command := unix.F_OFD_SETLKW
		if args[1]&unix.LOCK_NB != 0 {
			command = unix.F_OFD_SETLK
		}
		return unix.FcntlFlock(uintptr(args[0]), command, &unix.Flock_t{Type: kinds[args[1]&^unix.LOCK_NB]})
	}})
}

// NoHardLinks makes link fail with the given error. It also refuses the flags of renameat2, as many FUSE file systems do.
func NoHardLinks(t *testing.T, errno unix.Errno) {
	intercept(t, map[uint32]handler{
		unix.SYS_LINKAT: func([6]uint64) error { return errno },
		unix.SYS_RENAMEAT2: func(args [6]uint64) error {
			if args[4] != 0 {
				return unix.EINVAL
			}
			return errProceed
		},
	})
}

// PowerCut records which names are synced into their directories. The returned function reports whether a path's last element would
// survive a loss of power. The path must be absolute, and have no symbolic links.
func PowerCut(t *testing.T) (survives func(path string) bool) {
	var synced sync.Map
	intercept(t, map[uint32]handler{unix.SYS_FSYNC: func(args [6]uint64) error {
		dir, _ := os.Readlink(fmt.Sprintf("/proc/self/fd/%d", args[0]))
		entries, _ := os.ReadDir(dir) // a file has none
		for _, e := range entries {
			synced.Store(filepath.Join(dir, e.Name()), true)
		}
		return errProceed
	}})
	return func(path string) bool {
		_, ok := synced.Load(path)
		return ok
	}
}

// A handler replaces a system call. It returns nil, a unix.Errno or errProceed.
type handler func(args [6]uint64) error

var errProceed = errors.New("the kernel runs the call")

func intercept(t *testing.T, handlers map[uint32]handler) {
	t.Helper()
	runtime.LockOSThread() // never unlocked, so the thread and its filter end with the goroutine
	listener, err := install(slices.Collect(maps.Keys(handlers)), 0)
	if errors.Is(err, unix.ENOSYS) && os.Getenv("EMULATED_PROGRAM") != "" { // set by test/tools/qemu
		t.Skip("qemu-user has no seccomp")
	}
	if err != nil {
		t.Fatalf("seccomp: %v", err)
	}
	var stop [2]int
	if err := unix.Pipe2(stop[:], unix.O_CLOEXEC); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { unix.Close(stop[1]) })
	go func() {
		defer unix.Close(stop[0])
		defer unix.Close(int(listener))
		for {
			fds := []unix.PollFd{{Fd: int32(stop[0]), Events: unix.POLLIN}, {Fd: int32(listener), Events: unix.POLLIN}}
			switch _, _ = unix.Poll(fds, -1); {
			case fds[0].Revents != 0:
				return
			case fds[1].Revents&unix.POLLIN != 0:
				if c, ok := receive(listener); ok {
					c.respond(listener, handlers[c.number](c.args))
				}
			}
		}
	}()
}

// install intercepts the given system calls of the calling thread. It returns the descriptor that receives them.
func install(numbers []uint32, flags uintptr) (uintptr, error) {
	filter := []unix.SockFilter{{Code: unix.BPF_LD | unix.BPF_W | unix.BPF_ABS}} // loads the number of the call
	for _, number := range numbers {
		filter = append(filter,
			unix.SockFilter{Code: unix.BPF_JMP | unix.BPF_JEQ, K: number, Jf: 1},
			unix.SockFilter{Code: unix.BPF_RET, K: unix.SECCOMP_RET_USER_NOTIF})
	}
	filter = append(filter, unix.SockFilter{Code: unix.BPF_RET, K: unix.SECCOMP_RET_ALLOW})
	if err := unix.Prctl(unix.PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0); err != nil {
		return 0, err
	}
	program := &unix.SockFprog{Len: uint16(len(filter)), Filter: &filter[0]}
	listener, _, errno := unix.Syscall(unix.SYS_SECCOMP, unix.SECCOMP_SET_MODE_FILTER, unix.SECCOMP_FILTER_FLAG_NEW_LISTENER|flags, uintptr(unsafe.Pointer(program)))
	if errno != 0 {
		return 0, errno
	}
	return listener, nil
}

// call is an intercepted system call: struct seccomp_notif.
type call struct {
	id           uint64
	_, _, number uint32
	_            uint32
	_            uint64
	args         [6]uint64
}

// receive returns the next call. If a signal interrupts that call, receive or respond fails, and the kernel repeats the call.
func receive(listener uintptr) (c call, ok bool) {
	_, _, errno := unix.Syscall(unix.SYS_IOCTL, listener, unix.SECCOMP_IOCTL_NOTIF_RECV, uintptr(unsafe.Pointer(&c)))
	return c, errno == 0
}

// respond ends the call with a handler's result.
func (c call) respond(listener uintptr, err error) {
	response := struct { // struct seccomp_notif_resp
		id    uint64
		_     int64
		errno int32
		flags uint32
	}{id: c.id}
	if errno, ok := errors.AsType[unix.Errno](err); ok {
		response.errno = -int32(errno)
	} else if err != nil {
		response.flags = unix.SECCOMP_USER_NOTIF_FLAG_CONTINUE
	}
	_, _, _ = unix.Syscall(unix.SYS_IOCTL, listener, unix.SECCOMP_IOCTL_NOTIF_SEND, uintptr(unsafe.Pointer(&response)))
}

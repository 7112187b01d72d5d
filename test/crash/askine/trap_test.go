package askine

import (
	"bytes"
	"fmt"
	"math/bits"
	"os"
	"runtime"
	"slices"
	"sync"
	"testing"
	"unsafe"

	"golang.org/x/sys/unix"
)

// A signature names a system call, and says which argument has the file. That argument is a descriptor, unless isPath is set.
type signature struct {
	name     string
	argument int
	isPath   bool
}

// changingCalls are the system calls with which the server changes files. Plain writes are missing, because sockets use them too.
var changingCalls = func() map[int32]signature {
	calls := map[int32]signature{
		unix.SYS_PWRITE64:  {name: "pwrite"},
		unix.SYS_FSYNC:     {name: "fsync"},
		unix.SYS_FDATASYNC: {name: "fdatasync"},
		unix.SYS_FTRUNCATE: {name: "ftruncate"},
		unix.SYS_FALLOCATE: {name: "fallocate"},
		unix.SYS_MKDIRAT:   {"mkdir", 1, true},
		unix.SYS_UNLINKAT:  {"unlink", 1, true},
		unix.SYS_RENAMEAT:  {"rename", 1, true},
		unix.SYS_RENAMEAT2: {"rename", 1, true},
	}
	if runtime.GOARCH == "amd64" {
		const sysUnlink = 87 // SQLite uses it where it exists
		calls[sysUnlink] = signature{"unlink", 0, true}
	}
	return calls
}()

type call struct{ name, file string }

// notification and response are struct seccomp_notif and struct seccomp_notif_resp of seccomp_unotify(2).
type (
	notification struct {
		id            uint64
		thread, flags uint32
		number        int32
		arch          uint32
		pointer       uint64
		arguments     [6]uint64
	}
	response struct {
		id    uint64
		value int64
		errno int32
		flags uint32
	}
)

// A trap counts the calls of one process, and holds the process before one of them.
type trap struct {
	t *testing.T
	// holdAt is the number of that call, counted from 1. With 0 the trap only counts.
	holdAt  int
	done    chan struct{}
	serving sync.WaitGroup

	mu       sync.Mutex
	counts   func(call) bool // nil while the trap is not armed
	calls    []call
	previous call
	repeats  uint
}

func newTrap(t *testing.T, holdAt int) *trap {
	return &trap{t: t, holdAt: holdAt, done: make(chan struct{})}
}

// arm makes the trap count the selected calls from now on. nil disarms it.
func (tr *trap) arm(counts func(call) bool) {
	tr.mu.Lock()
	defer tr.mu.Unlock()
	tr.counts = counts
}

func (tr *trap) counted() []call {
	tr.mu.Lock()
	defer tr.mu.Unlock()
	return slices.Clone(tr.calls)
}

// hasSprung reports whether the process is held. None of its later changingCalls is carried out either.
func (tr *trap) hasSprung() bool { return tr.holdAt > 0 && len(tr.counted()) == tr.holdAt }

// close must be called after the process has ended.
func (tr *trap) close() {
	close(tr.done)
	tr.serving.Wait()
}

// install is for child.Options.Enter. It puts the filter on the calling thread, from which the process inherits it.
func (tr *trap) install() error {
	filter := []unix.SockFilter{{Code: unix.BPF_LD | unix.BPF_W | unix.BPF_ABS}} // loads the call's number
	for number := range changingCalls {
		filter = append(filter,
			unix.SockFilter{Code: unix.BPF_JMP | unix.BPF_JEQ | unix.BPF_K, K: uint32(number), Jf: 1},
			unix.SockFilter{Code: unix.BPF_RET | unix.BPF_K, K: unix.SECCOMP_RET_USER_NOTIF})
	}
	filter = append(filter, unix.SockFilter{Code: unix.BPF_RET | unix.BPF_K, K: unix.SECCOMP_RET_ALLOW})
	if err := unix.Prctl(unix.PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0); err != nil {
		return err
	}
	program := unix.SockFprog{Len: uint16(len(filter)), Filter: &filter[0]}
	listener, _, errno := unix.Syscall(unix.SYS_SECCOMP, unix.SECCOMP_SET_MODE_FILTER, unix.SECCOMP_FILTER_FLAG_NEW_LISTENER, uintptr(unsafe.Pointer(&program)))
	if errno != 0 {
		return fmt.Errorf("install a seccomp filter with a listener: %w", errno)
	}
	tr.serving.Go(func() { tr.serve(listener) })
	return nil
}

func (tr *trap) serve(listener uintptr) {
	defer unix.Close(int(listener))
	defer func() { <-tr.done }() // without a listener, the held call would fail, and the process would go on
	const pollMillis = 20
	for {
		select {
		case <-tr.done:
			return
		default:
		}
		ready := []unix.PollFd{{Fd: int32(listener), Events: unix.POLLIN}}
		_, _ = unix.Poll(ready, pollMillis) // an interrupted poll reports no event
		if ready[0].Revents&unix.POLLHUP != 0 {
			return
		}
		var n notification
		if ready[0].Revents&unix.POLLIN == 0 || !tr.ioctl(listener, unix.SECCOMP_IOCTL_NOTIF_RECV, unsafe.Pointer(&n)) {
			continue
		}
		if tr.count(n.call()) {
			return
		}
		tr.ioctl(listener, unix.SECCOMP_IOCTL_NOTIF_SEND, unsafe.Pointer(&response{id: n.id, flags: unix.SECCOMP_USER_NOTIF_FLAG_CONTINUE}))
	}
}

// ioctl returns false if a signal has interrupted the process's call. The process then repeats the call, or has ended.
func (tr *trap) ioctl(listener, request uintptr, data unsafe.Pointer) bool {
	errno := unix.EINTR
	for errno == unix.EINTR {
		_, _, errno = unix.Syscall(unix.SYS_IOCTL, listener, request, uintptr(data))
	}
	if errno != 0 && errno != unix.ENOENT {
		tr.t.Errorf("the seccomp listener: %v", errno)
	}
	return errno == 0
}

// count reports whether the process must be held. Of many writes to one file, it counts the first, the fourth, the 16th, and so on.
func (tr *trap) count(c call) (hold bool) {
	tr.mu.Lock()
	defer tr.mu.Unlock()
	if tr.counts == nil || !tr.counts(c) {
		return false
	}
	if c != tr.previous {
		tr.previous, tr.repeats = c, 0
	}
	tr.repeats++
	if isPowerOfFour := bits.OnesCount(tr.repeats) == 1 && bits.TrailingZeros(tr.repeats)%2 == 0; !isPowerOfFour {
		return false
	}
	tr.calls = append(tr.calls, c)
	return len(tr.calls) == tr.holdAt
}

// call returns the call of a notification. Its file is "" if the process has ended.
func (n *notification) call() call {
	s := changingCalls[n.number]
	argument := n.arguments[s.argument]
	if !s.isPath {
		file, _ := os.Readlink(fmt.Sprintf("/proc/%d/fd/%d", n.thread, argument))
		return call{s.name, file}
	}
	path := make([]byte, unix.PathMax)
	if memory, err := os.Open(fmt.Sprintf("/proc/%d/mem", n.thread)); err == nil {
		_, _ = memory.ReadAt(path, int64(argument)) // the mapping may end after the path
		memory.Close()
	}
	path, _, _ = bytes.Cut(path, []byte{0})
	return call{s.name, string(path)}
}

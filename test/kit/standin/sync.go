package standin

import (
	"fmt"
	"os"

	"golang.org/x/sys/unix"
)

// SlowSyncs calls wait before each fsync and fdatasync of the calling thread, and of the processes that it starts. Concurrent syncs wait
// concurrently. The thread must be locked and never be reused, as in child.Options.Enter. SlowSyncs needs Linux 5.19.
func SlowSyncs(wait func()) error {
	// Without the flag, a signal would restart the call, which would then wait twice.
	listener, err := install([]uint32{unix.SYS_FSYNC, unix.SYS_FDATASYNC}, unix.SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV)
	if err != nil {
		return fmt.Errorf("intercept syncs: %w", err)
	}
	// Use Go's network poller, because a blocking call would hold up other goroutines.
	if err := unix.SetNonblock(int(listener), true); err != nil {
		return fmt.Errorf("intercept syncs: %w", err)
	}
	file := os.NewFile(listener, "seccomp")
	conn, err := file.SyscallConn()
	if err != nil {
		return fmt.Errorf("intercept syncs: %w", err)
	}
	hold := func(c call) {
		wait()
		_ = conn.Control(func(fd uintptr) { c.respond(fd, errProceed) }) // fails only if the caller is gone
	}
	go func() {
		defer file.Close()
		// The poller reports an error if a signal interrupts its check of the listener. The next event clears that error.
		for conn.Read(func(fd uintptr) bool { return dispatch(fd, hold) }) != nil {
			if dispatch(listener, hold) {
				return
			}
		}
	}()
	return nil
}

// dispatch starts a goroutine for each pending call. It reports whether all threads with the filter have ended.
func dispatch(listener uintptr, handle func(call)) bool {
	for {
		fds := []unix.PollFd{{Fd: int32(listener), Events: unix.POLLIN}}
		if _, err := unix.Poll(fds, 0); err != nil || fds[0].Revents&unix.POLLERR != 0 {
			continue // interrupted by a signal
		}
		if fds[0].Revents&unix.POLLIN == 0 {
			return fds[0].Revents&unix.POLLHUP != 0
		}
		if c, ok := receive(listener); ok {
			go handle(c)
		}
	}
}

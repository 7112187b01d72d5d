// Package delay has a sleep that is exact enough to imitate a network or a disk. It needs Linux.
package delay

import (
	"fmt"
	"os"
	"sync"
	"time"

	"golang.org/x/sys/unix"
)

// timer is a timerfd that Go's network poller watches.
type timer struct {
	fd   int
	file *os.File
}

// timers holds idle timers. The garbage collector closes those that the pool drops.
var timers sync.Pool

// Until sleeps until the given time. It uses a kernel timer, because time.Sleep wakes an idle process up to 1 ms late.
func Until(due time.Time) error {
	left := time.Until(due)
	if left <= 0 {
		return nil
	}
	t, ok := timers.Get().(*timer)
	if !ok {
		fd, err := unix.TimerfdCreate(unix.CLOCK_MONOTONIC, unix.TFD_NONBLOCK|unix.TFD_CLOEXEC)
		if err != nil {
			return fmt.Errorf("create a timer: %w", err)
		}
		t = &timer{fd, os.NewFile(uintptr(fd), "timer")}
	}
	defer timers.Put(t)
	if err := unix.TimerfdSettime(t.fd, 0, &unix.ItimerSpec{Value: unix.NsecToTimespec(int64(left))}, nil); err != nil {
		return fmt.Errorf("set a timer: %w", err)
	}
	var expirations [8]byte
	_, err := t.file.Read(expirations[:])
	return err
}

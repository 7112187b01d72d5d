package process

import (
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"
)

// clockTick is the unit of processor times in /proc, the same on every Linux.
const clockTick = 10 * time.Millisecond

// Usage is a process's resource usage since its start.
type Usage struct {
	// CPU is its processor time.
	CPU time.Duration
	// Written is how many bytes it has written to disks.
	Written int64
}

// Used returns a process's resource usage.
func Used(pid int) (Usage, error) {
	stat, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
	if err != nil {
		return Usage{}, fmt.Errorf("processor time of %d: %w", pid, err)
	}
	// The program's name, in parentheses, may have spaces. User and system time are the 12th and 13th fields after the name.
	fields := strings.Fields(string(stat[strings.LastIndexByte(string(stat), ')')+1:]))
	var u Usage
	for _, i := range []int{11, 12} {
		if i >= len(fields) {
			return Usage{}, fmt.Errorf("processor time of %d: %q", pid, stat)
		}
		ticks, err := strconv.ParseInt(fields[i], 10, 64)
		if err != nil {
			return Usage{}, fmt.Errorf("processor time of %d: %w", pid, err)
		}
		u.CPU += time.Duration(ticks) * clockTick
	}
	io, err := os.ReadFile(fmt.Sprintf("/proc/%d/io", pid))
	if err != nil {
		return Usage{}, fmt.Errorf("bytes written by %d: %w", pid, err)
	}
	for line := range strings.Lines(string(io)) {
		if value, found := strings.CutPrefix(line, "write_bytes:"); found {
			if u.Written, err = strconv.ParseInt(strings.TrimSpace(value), 10, 64); err != nil {
				return Usage{}, fmt.Errorf("bytes written by %d: %w", pid, err)
			}
			return u, nil
		}
	}
	return Usage{}, fmt.Errorf("bytes written by %d: no write_bytes", pid)
}

// WakeUps returns how often the present threads of a process have gone to sleep, and so how often they were woken.
func WakeUps(pid int) (sum int64, _ error) {
	threads, _ := filepath.Glob(fmt.Sprintf("/proc/%d/task/*/status", pid)) // the pattern is valid
	for _, file := range threads {
		status, _ := os.ReadFile(file) // a thread may have ended
		_, rest, _ := strings.Cut(string(status), "\nvoluntary_ctxt_switches:")
		var n int64
		if _, err := fmt.Sscan(rest, &n); err == nil {
			sum += n
		}
	}
	if sum == 0 {
		return 0, fmt.Errorf("wake-ups of %d: /proc has none", pid)
	}
	return sum, nil
}

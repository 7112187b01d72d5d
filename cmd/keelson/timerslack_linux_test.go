package main

import (
	"fmt"
	"os"
	"os/exec"
	"runtime"
	"strings"
	"testing"

	"golang.org/x/sys/unix"
)

// TestTimerSlack starts the test binary on one processor, and reads the timer slack of the new process.
func TestTimerSlack(t *testing.T) {
	if os.Getenv("PRINT_TIMER_SLACK") != "" {
		fmt.Println(unix.PrctlRetInt(unix.PR_GET_TIMERSLACK, 0, 0, 0, 0))
		return
	}
	// The test changes this thread's settings. The goroutine never unlocks the thread, so Go destroys the thread when the test ends.
	runtime.LockOSThread()
	var cpus unix.CPUSet
	if err := unix.SchedGetaffinity(0, &cpus); err != nil {
		t.Fatal(err)
	}
	for i := 0; cpus.Count() > 1; i++ {
		cpus.Clear(i)
	}
	if err := unix.SchedSetaffinity(0, &cpus); err != nil {
		t.Fatal(err)
	}
	for inherited, want := range map[uintptr]string{50_000: "500000", 49_000: "49000"} {
		if err := unix.Prctl(unix.PR_SET_TIMERSLACK, inherited, 0, 0, 0); err != nil {
			t.Fatal(err)
		}
		cmd := exec.CommandContext(t.Context(), os.Args[0], "-test.run=^TestTimerSlack$")
		cmd.Env = append(os.Environ(), "PRINT_TIMER_SLACK=1")
		if out, err := cmd.Output(); err != nil || !strings.HasPrefix(string(out), want+" ") {
			t.Errorf("inherited %d ns: the process printed %q, %v; want %s", inherited, out, err, want)
		}
	}
}

package load

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"time"

	"github.com/keelson-io/keelson/test/bench/server"
)

const (
	// FlashTime is the default of Run.FlashTime. It spans two compactions by kube-apiserver.
	FlashTime = 12 * time.Minute
	// MaxFlashTime is the largest Run.FlashTime.
	MaxFlashTime = 24 * time.Hour

	// flashSettle lets the writes of the start leave the page cache, which keeps them for about 30 s.
	flashSettle = 90 * time.Second
	flashStall  = 30 * time.Second
)

// Flash lists the load that measures what a server costs under an idle control plane, with its writes at the device, and then stalls the device.
// The argument is the path of the flash-bench binary (test/kube/cmd/flash-bench).
func Flash(program string) []Load {
	run := func(ctx context.Context, r *Run) (Figures, error) {
		args := []string{"-server=" + r.Spec.Binary, "-dir=" + r.Dir, "-settle=" + r.time(flashSettle).String(),
			"-idle=" + r.time(cmp.Or(r.FlashTime, FlashTime)).String(), "-stall=" + flashStall.String()}
		if r.Spec.Name == server.Kine || r.Spec.AsKine {
			args = append(args, "-kine")
		}
		if r.Spec.Relaxed {
			args = append(args, "--", "--sync=relaxed")
		}
		return r.figuresOf(exec.CommandContext(ctx, program, args...), "flash")
	}
	return []Load{{Name: "flash", Timeout: MaxFlashTime + time.Hour, SideBySide: true, run: run, Measures: []Measure{
		{"flash.bytes", "bytes written per day", Bytes},
		{"flash.flushes", "flushes per day", Number},
		{"flash.cpu", "CPU time per second", Seconds},
		{"flash.wake-ups", "wake-ups per second", Number},
		{"flash.stop-bytes", "bytes written by a clean shutdown", Bytes},
		{"flash.stop-flushes", "flushes during a clean shutdown", Number},
		{"flash.kube-apiserver", "kube-apiserver after a 30 s disk stall", Running},
		{"flash.kube-controller-manager", "kube-controller-manager after a 30 s disk stall", Running},
		{"flash.kube-scheduler", "kube-scheduler after a 30 s disk stall", Running},
	}}}
}

// CheckLoopDevices returns an error if this process cannot make the loop devices that Flash needs.
func CheckLoopDevices() error {
	if os.Geteuid() != 0 {
		return errors.New("it needs root, to make loop devices")
	}
	control, err := os.OpenFile("/dev/loop-control", os.O_RDWR, 0)
	if err != nil {
		return fmt.Errorf("it needs loop devices: %w", err)
	}
	return control.Close()
}

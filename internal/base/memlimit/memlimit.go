package memlimit

import (
	"io/fs"
	"log/slog"
	"math"
	"os"
	"runtime/debug"
	"sync"
	"time"
)

const (
	// none stands for no limit, here and in Go's runtime.
	none int64 = math.MaxInt64
	// recheck is how often Follow reads the limit again. Kubernetes and systemd can change it without a restart.
	recheck = 10 * time.Second
)

// Available returns Go's memory limit, if there is one. Otherwise it returns the cgroup's limit, or else the machine's memory.
// It returns math.MaxInt64 if all are unknown.
func Available() int64 { return available(debug.SetMemoryLimit(-1), os.DirFS("/")) }

func available(goLimit int64, root fs.FS) int64 {
	if goLimit != none {
		return goLimit
	}
	return min(cgroupLimit(root), machineMemory(root))
}

const (
	// ample is the memory from which caches and buffers have their usual size.
	ample = 384 << 20
	// leastPart is the smallest part of the usual size.
	leastPart = 4
)

var availableAtFirst = sync.OnceValue(Available)

// Scaled returns the size of a cache or a buffer, given the usual one. If less than 384 MiB is available, the size shrinks in proportion,
// down to a quarter. It does not follow later changes of the limit.
func Scaled(usual int) int { return scaled(usual, availableAtFirst()) }

func scaled(usual int, memory int64) int {
	return max(int(int64(usual)*min(memory, ample)/ample), usual/leastPart)
}

// Follow derives Go's memory limit from the cgroup's, at once and until stop is called. It logs the limit, and each change.
// It changes nothing if GOMEMLIMIT is set, even to "off", or if the program has set a limit.
// An embedded server must not call it: the limit holds for the whole process.
func Follow(logger *slog.Logger) (stop func()) { return follow(logger, os.DirFS("/")) }

func follow(logger *slog.Logger, root fs.FS) (stop func()) {
	if limit := debug.SetMemoryLimit(-1); limit != none {
		logger.Info("the memory limit is that of GOMEMLIMIT", "go_limit_bytes", limit)
		return func() {}
	}
	if os.Getenv("GOMEMLIMIT") != "" {
		return func() {}
	}
	last := none
	update := func() {
		switch limit := cgroupLimit(root); limit {
		case last:
		case none:
			last = none
			debug.SetMemoryLimit(none)
			logger.Info("the cgroup has no memory limit any more")
		default:
			last = limit
			debug.SetMemoryLimit(goShare(limit))
			logger.Info("the memory limit follows the cgroup's", "go_limit_bytes", goShare(limit), "cgroup_limit_bytes", limit)
		}
	}
	update()
	stopped := make(chan struct{})
	var following sync.WaitGroup
	following.Go(func() {
		defer debug.SetMemoryLimit(none)
		for tick := time.Tick(recheck); ; update() {
			select {
			case <-tick:
			case <-stopped:
				return
			}
		}
	})
	return func() {
		close(stopped)
		following.Wait()
	}
}

// goShare returns Go's part of the cgroup's limit. The rest is for SQLite, whose memory Go does not count, and for the kernel.
func goShare(limit int64) int64 { return limit * 4 / 5 }

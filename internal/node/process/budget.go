package process

import (
	"io/fs"
	"math"
	"os"
	"path"
	"runtime/debug"
	"strconv"
	"strings"

	"github.com/keelson-io/keelson/internal/service/budget"
)

// The default budget is a part of the memory limit. An answer needs up to four times its size: its values are read and then encoded,
// and the garbage collector lets the heap double.
const (
	budgetPart      = 8
	guestBudgetPart = 16 // an embedded server leaves most of the memory to its program
	minBudget       = 16 << 20
	maxBudget       = 256 << 20
)

// newBudget returns the budget for answers, or nil if it is turned off. size is --answer-budget-bytes.
func (h Host) newBudget(size int64) *budget.Budget {
	switch {
	case size < 0:
		return nil
	case size == 0:
		size = h.defaultBudget(memoryLimit(debug.SetMemoryLimit(-1), os.DirFS("/")))
	}
	return budget.New(budget.Options{Bytes: size, Logger: h.Logger})
}

func (h Host) defaultBudget(memory int64) int64 {
	size := memory / guestBudgetPart
	if h.OwnsProcess {
		size = memory / budgetPart
	}
	return min(max(size, minBudget), maxBudget)
}

// memoryLimit returns goLimit, which is GOMEMLIMIT, if that is set. Otherwise it returns the limit of the process's cgroup or the
// machine's memory, whichever is lower. math.MaxInt64 stands for no limit.
func memoryLimit(goLimit int64, root fs.FS) int64 {
	if goLimit != math.MaxInt64 {
		return goLimit
	}
	return min(cgroupMemory(root), machineMemory(root))
}

// cgroupMemory returns the lowest limit of the process's cgroup and its parents. A container may see its own cgroup as the root.
func cgroupMemory(root fs.FS) int64 {
	lowest := int64(math.MaxInt64)
	groups, _ := fs.ReadFile(root, "proc/self/cgroup")
	for line := range strings.Lines(string(groups)) {
		fields := strings.SplitN(strings.TrimSpace(line), ":", 3) // ID, controllers, path
		var mount, file string
		switch {
		case len(fields) < 3:
			continue
		case fields[1] == "":
			mount = "sys/fs/cgroup"
			file = "memory.max"
		case strings.Contains(fields[1], "memory"):
			mount = "sys/fs/cgroup/memory"
			file = "memory.limit_in_bytes"
		default:
			continue
		}
		for dir := path.Join("/", fields[2]); ; dir = path.Dir(dir) {
			text, _ := fs.ReadFile(root, path.Join(mount, dir, file))
			if n, err := strconv.ParseInt(strings.TrimSpace(string(text)), 10, 64); err == nil {
				lowest = min(lowest, n)
			}
			if dir == "/" {
				break
			}
		}
	}
	return lowest
}

func machineMemory(root fs.FS) int64 {
	info, _ := fs.ReadFile(root, "proc/meminfo")
	for line := range strings.Lines(string(info)) {
		if fields := strings.Fields(line); len(fields) == 3 && fields[0] == "MemTotal:" {
			if kB, err := strconv.ParseInt(fields[1], 10, 64); err == nil {
				return kB << 10
			}
		}
	}
	return math.MaxInt64
}

package machine

import (
	"io/fs"
	"log/slog"
	"math"
	"os"
	"path"
	"runtime"
	"runtime/debug"
	"runtime/metrics"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/moby/sys/mountinfo"
)

// This file finds out how much memory the process may use, and tells Go's garbage collector.
//
// [FollowMemoryLimit] keeps Go's memory limit below the cgroup's, so that the collector works harder before the kernel kills the process. [PaceGC]
// limits how far the heap grows between two collections. [ScaledToMemory] shrinks caches and buffers on a small machine.
//
// All functions are safe for concurrent use.

const (
	// none stands for no limit, here and in Go's runtime.
	none int64 = math.MaxInt64
	// recheck is how often Follow reads the limit again. Kubernetes and systemd can change it without a restart.
	recheck = 10 * time.Second
)

// AvailableMemory returns Go's memory limit, if there is one. Otherwise it returns the cgroup's limit, or else the machine's memory.
// It returns math.MaxInt64 if all are unknown.
func AvailableMemory() int64 { return available(debug.SetMemoryLimit(-1), os.DirFS("/")) }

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

var availableAtFirst = sync.OnceValue(AvailableMemory)

// ScaledToMemory returns the size of a cache or a buffer, given the usual one. If less than 384 MiB is available, the size shrinks in proportion,
// down to a quarter. It does not follow later changes of the limit.
func ScaledToMemory(usual int) int { return scaled(usual, availableAtFirst()) }

func scaled(usual int, memory int64) int {
	return max(int(int64(usual)*min(memory, ample)/ample), usual/leastPart)
}

// FollowMemoryLimit derives Go's memory limit from the cgroup's, at once and until stop is called. It logs the limit, and each change.
// It changes nothing if GOMEMLIMIT is set, even to "off", or if the program has set a limit.
// An embedded server must not call it: the limit holds for the whole process.
func FollowMemoryLimit(logger *slog.Logger) (stop func()) { return follow(logger, os.DirFS("/")) }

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

// cgroupLimit returns the lowest limit of the process's cgroup and of the ancestors that the process can see. memory.high counts like
// memory.max, because the kernel stalls a process above it. A limit that the machine's memory cannot reach is none: version 1 writes "no
// limit" that way.
func cgroupLimit(root fs.FS) int64 {
	lowest := none
	for _, g := range memoryGroups(root) {
		files := []string{"memory.max", "memory.high"}
		if g.version1 {
			files = []string{"memory.limit_in_bytes"}
			// This line includes the ancestors that a container cannot see.
			lowest = min(lowest, field(root, path.Join(g.mount, g.dir, "memory.stat"), "hierarchical_memory_limit"))
		}
		for dir := g.dir; ; dir = path.Dir(dir) {
			for _, file := range files {
				lowest = min(lowest, number(read(root, path.Join(g.mount, dir, file))))
			}
			if dir == "/" {
				break
			}
		}
	}
	if lowest >= min(machineMemory(root), unreachable) {
		return none
	}
	return lowest
}

// unreachable is more memory than any machine has.
const unreachable = 1 << 60

// A group is a cgroup of the process in a mounted hierarchy.
type group struct {
	version1 bool
	mount    string
	dir      string // below mount; it begins with a slash
}

// memoryGroups returns the process's cgroups that may have a memory limit.
func memoryGroups(root fs.FS) (groups []group) {
	own := map[string]string{} // by the type of the file system
	for line := range strings.Lines(read(root, "/proc/self/cgroup")) {
		switch fields := strings.SplitN(strings.TrimSuffix(line, "\n"), ":", 3); { // ID, controllers, path
		case len(fields) < 3:
		case fields[1] == "":
			own["cgroup2"] = fields[2]
		case namesMemory(fields[1]):
			own["cgroup"] = fields[2]
		}
	}
	mounts, _ := mountinfo.GetMountsFromReader(strings.NewReader(read(root, "/proc/self/mountinfo")), nil) // without them, no limit is known
	for _, m := range mounts {
		dir, known := own[m.FSType]
		version1 := m.FSType == "cgroup"
		if !known || version1 && !namesMemory(m.VFSOptions) {
			continue
		}
		// A container often mounts only a part of the hierarchy. A path with ".." lies outside of the process's namespace.
		below, inside := strings.CutPrefix(dir+"/", strings.TrimSuffix(m.Root, "/")+"/")
		if inside && !strings.HasPrefix(below, "../") {
			groups = append(groups, group{version1, m.Mountpoint, path.Join("/", below)})
		}
	}
	return groups
}

func namesMemory(list string) bool { return slices.Contains(strings.Split(list, ","), "memory") }

func machineMemory(root fs.FS) int64 {
	if kB := field(root, "/proc/meminfo", "MemTotal:"); kB < unreachable>>10 {
		return kB << 10
	}
	return none
}

// field returns the number after a name at the start of a line, or none.
func field(root fs.FS, file, name string) int64 {
	for line := range strings.Lines(read(root, file)) {
		if fields := strings.Fields(line); len(fields) >= 2 && fields[0] == name {
			return number(fields[1])
		}
	}
	return none
}

// number returns a positive number, or none for all other text, such as "max".
func number(text string) int64 {
	if n, err := strconv.ParseInt(strings.TrimSpace(text), 10, 64); err == nil && n > 0 {
		return n
	}
	return none
}

// read returns the text of a file, or "". Most of these files exist only on some systems.
func read(root fs.FS, file string) string {
	text, _ := fs.ReadFile(root, strings.TrimPrefix(file, "/"))
	return string(text)
}

const (
	// busyGrowth is how many bytes a small heap may grow between two garbage collections while the server is busy. By default the heap
	// may only double, so a small heap would be collected several times a second.
	busyGrowth = 64 << 20
	// limitShare limits that growth to a part of Go's memory limit. The limit is a last resort, and does not cover SQLite's memory.
	limitShare = 8
	// maxGCPercent is the maximum for a busy server's GOGC, the percentage by which the heap grows between two collections. A higher one would
	// spread the surviving objects over more memory, which the server could not return to the system after a burst of requests.
	maxGCPercent = 200
	// defaultGCPercent is Go's own GOGC.
	defaultGCPercent = 100
	// A server is busy if it allocates busyBytes in a second. It reaches that rate at about 3,000 writes a second, or when it
	// sends about 30 MB of list responses a second.
	busyBytes = 32 << 20
	// calmGCPercent is GOGC at all other times, and for a large heap. Such a heap is mostly the index, which must not double the memory.
	calmGCPercent = 50
)

// heapGrowth sets GOGC by the rate of allocations. It measures that rate after each collection, so it notices a burst at once.
type heapGrowth struct {
	mu  sync.Mutex
	off bool // the operator or the program has chosen GOGC, or stop was called
	// These are from the last measurement.
	at        time.Time
	allocated uint64
}

// pacing is set while a call of Pace is in effect.
var pacing atomic.Bool

// PaceGC lets the heap grow by half between two collections, until stop is called. Only a busy process with a small heap may grow more: by up
// to 64 MiB, and by at most an eighth of Go's limit.
//
// Pace does nothing if the operator or the program has set GOGC, or while an earlier call is in effect. An embedded server must not call
// it: GOGC holds for the whole process.
func PaceGC() (stop func()) {
	if pacing.Swap(true) {
		return func() {}
	}
	g := newHeapGrowth()
	return func() {
		g.stop()
		pacing.Store(false)
	}
}

func newHeapGrowth() *heapGrowth {
	g := &heapGrowth{off: os.Getenv("GOGC") != "" || readMetric("/gc/gogc:percent") != defaultGCPercent}
	g.await()
	return g
}

// await makes the next collection call collected. The object must not be tiny: Go packs tiny objects into one block, and frees the
// block only when all of them are unreachable.
func (g *heapGrowth) await() { runtime.AddCleanup(new([64]byte), (*heapGrowth).collected, g) }

func (g *heapGrowth) collected() {
	if g.measure(time.Now(), readMetric("/gc/heap/allocs:bytes")) {
		g.await()
	}
}

// measure sets GOGC, unless it returns false.
func (g *heapGrowth) measure(now time.Time, allocated uint64) bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.off {
		return false
	}
	percent := calmGCPercent
	if float64(allocated-g.allocated) >= busyBytes*now.Sub(g.at).Seconds() {
		percent = gcPercent(readMetric("/gc/heap/live:bytes"), readMetric("/gc/gomemlimit:bytes"))
	}
	if uint64(percent) != readMetric("/gc/gogc:percent") { // a change stops the world
		debug.SetGCPercent(percent)
	}
	g.at, g.allocated = now, allocated
	return true
}

// stop restores GOGC.
func (g *heapGrowth) stop() {
	g.mu.Lock()
	defer g.mu.Unlock()
	if !g.off {
		g.off = true
		debug.SetGCPercent(defaultGCPercent)
	}
}

// gcPercent returns the GOGC for a busy process, given the size of its live heap and Go's memory limit.
func gcPercent(live, limit uint64) int {
	growth := min(busyGrowth, limit/limitShare)
	return int(min(max(100*growth/max(live, 1), calmGCPercent), maxGCPercent))
}

func readMetric(name string) uint64 {
	sample := []metrics.Sample{{Name: name}}
	metrics.Read(sample)
	return sample[0].Value.Uint64()
}

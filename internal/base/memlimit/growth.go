package memlimit

import (
	"os"
	"runtime"
	"runtime/debug"
	"runtime/metrics"
	"sync"
	"sync/atomic"
	"time"
)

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

// Pace lets the heap grow by half between two collections, until stop is called. Only a busy process with a small heap may grow more: by up
// to 64 MiB, and by at most an eighth of Go's limit.
//
// Pace does nothing if the operator or the program has set GOGC, or while an earlier call is in effect. An embedded server must not call
// it: GOGC holds for the whole process.
func Pace() (stop func()) {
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

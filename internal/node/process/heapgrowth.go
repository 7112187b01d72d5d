package process

import (
	"os"
	"runtime"
	"runtime/debug"
	"runtime/metrics"
	"sync"
)

const (
	// busyGrowth is how many bytes a small heap may grow between two garbage collections while the server is busy. By default the heap
	// may only double, so a small heap would be collected several times a second.
	busyGrowth = 64 << 20
	// These are the minimum and maximum for GOGC, the percentage by which the heap grows between two collections. A higher maximum would
	// spread the surviving objects over more memory, which the server could not return to the system after a burst of requests.
	defaultGCPercent, maxGCPercent = 100, 200
)

// heapGrowth raises GOGC while the server is busy and its heap is small. GOGC is a percentage, but busyGrowth is in bytes.
// So heapGrowth computes GOGC again after each collection.
type heapGrowth struct {
	off bool // the operator or the program has chosen GOGC

	mu      sync.Mutex
	allowed bool
	armed   bool // the method heapGrowth.collected will run after the next collection
}

func newHeapGrowth() *heapGrowth {
	return &heapGrowth{off: os.Getenv("GOGC") != "" || readMetric("/gc/gogc:percent") != defaultGCPercent}
}

// allow turns the extra growth on or off.
func (g *heapGrowth) allow(allowed bool) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.off || allowed == g.allowed {
		return
	}
	if g.allowed = allowed; allowed {
		g.raise()
	} else {
		debug.SetGCPercent(defaultGCPercent)
	}
}

// raise sets GOGC for the current size of the heap. The caller must hold g.mu.
func (g *heapGrowth) raise() {
	debug.SetGCPercent(gcPercent(readMetric("/gc/heap/live:bytes")))
	if !g.armed {
		g.armed = true
		// The next collection frees this object, and so runs its cleanup. The object must not be tiny: Go packs tiny objects into one
		// block, and frees the block only when all of them are unreachable.
		runtime.AddCleanup(new([64]byte), (*heapGrowth).collected, g)
	}
}

func (g *heapGrowth) collected() {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.armed = false; g.allowed {
		g.raise()
	}
}

// gcPercent returns the GOGC that lets a live heap of the given size grow by busyGrowth, clamped to [defaultGCPercent, maxGCPercent].
func gcPercent(live uint64) int {
	return int(min(max(100*busyGrowth/max(live, 1), defaultGCPercent), maxGCPercent))
}

func readMetric(name string) uint64 {
	sample := []metrics.Sample{{Name: name}}
	metrics.Read(sample)
	return sample[0].Value.Uint64()
}

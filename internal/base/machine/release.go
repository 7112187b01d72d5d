package machine

import (
	"context"
	"runtime"
	"runtime/debug"
	"runtime/metrics"
	"time"
)

const (
	quietCheck = time.Second
	// The server releases its spare memory only if it has allocated at most spare/quietFor bytes since the last check.
	// Releases must be rare, because each one costs a garbage collection.
	quietFor = 30
	// minRelease is the smallest amount of spare memory that is worth releasing at the cost of a garbage collection.
	minRelease = 4 << 20
)

// heapUsage is a sample of the heap statistics, in bytes.
type heapUsage struct {
	allocated uint64 // total of all allocations so far
	live      uint64 // objects that survived the last garbage collection
	objects   uint64 // all heap objects, live or not yet collected
	free      uint64 // reserved for future objects
}

// ManageMemory lets a small heap grow during a burst of requests, and returns the spare memory to the system afterwards. By itself,
// Go's runtime would collect an idle heap only after two minutes, and keep part of the freed memory.
func ManageMemory(ctx context.Context) {
	tick := time.NewTicker(quietCheck)
	defer tick.Stop()
	read := usageReader()
	last := read()
	defer PaceGC()()
	for first := true; ; first = false {
		select {
		case <-tick.C:
		case <-ctx.Done():
			return
		}
		if first {
			debug.FreeOSMemory() // loading the store needs more memory than serving it
		}
		now := read()
		if now.quiet(last) {
			runtime.GC() // a sync.Pool lets go of its buffers only in the second collection
			debug.FreeOSMemory()
			now = read()
		}
		last = now
	}
}

// minReleasePart is the smallest part of the live heap that is worth releasing.
const minReleasePart = 8

// quiet reports whether the server allocates so little that its spare memory should be released.
func (now heapUsage) quiet(last heapUsage) bool {
	spare := now.free + now.objects - min(now.objects, now.live)
	return spare >= max(minRelease, now.live/minReleasePart) && now.allocated-last.allocated <= spare/quietFor
}

func usageReader() func() heapUsage {
	samples := []metrics.Sample{
		{Name: "/gc/heap/allocs:bytes"}, {Name: "/gc/heap/live:bytes"},
		{Name: "/memory/classes/heap/objects:bytes"}, {Name: "/memory/classes/heap/free:bytes"},
	}
	return func() heapUsage {
		metrics.Read(samples)
		return heapUsage{samples[0].Value.Uint64(), samples[1].Value.Uint64(), samples[2].Value.Uint64(), samples[3].Value.Uint64()}
	}
}

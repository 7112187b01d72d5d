package machine

import (
	"runtime"
	"runtime/debug"
	"testing"
	"time"
)

func TestGCPercent(t *testing.T) {
	const unlimited = uint64(none) >> 20
	for _, c := range []struct {
		live, limit uint64 // in MiB
		want        int
	}{{0, unlimited, 200}, {32, unlimited, 200}, {40, unlimited, 160}, {100, unlimited, 64}, {500, unlimited, 50}, {16, 128, 100}, {40, 128, 50}} {
		if got := gcPercent(c.live<<20, c.limit<<20); got != c.want {
			t.Errorf("%d MiB live, with a limit of %d MiB: GOGC is %d, want %d", c.live, c.limit, got, c.want)
		}
	}
}

func currentGCPercent() int { return int(readMetric("/gc/gogc:percent")) }

// GOGC rises during a burst of allocations, unless the heap is large, and falls afterwards.
func TestGCPercentFollowsLoad(t *testing.T) {
	defer debug.SetGCPercent(debug.SetGCPercent(defaultGCPercent))
	var g heapGrowth
	after := func(d time.Duration) int {
		runtime.GC()
		g.measure(g.at.Add(d), g.allocated+busyBytes)
		return currentGCPercent()
	}
	if got := after(time.Second); got <= defaultGCPercent {
		t.Errorf("GOGC is %d in a burst with a small heap", got)
	}
	large := make([]byte, 2*busyGrowth)
	if got := after(time.Second); got != calmGCPercent {
		t.Errorf("GOGC is %d in a burst with a large heap", got)
	}
	runtime.KeepAlive(large)
	if got := after(2 * time.Second); got != calmGCPercent {
		t.Errorf("GOGC is %d after a burst", got)
	}
	g.stop()
	if got := after(2 * time.Second); got != defaultGCPercent {
		t.Errorf("GOGC is %d after the stop", got)
	}
}

// Each collection sets GOGC.
func TestCollectionsSetGCPercent(t *testing.T) {
	defer debug.SetGCPercent(debug.SetGCPercent(defaultGCPercent))
	t.Setenv("GOGC", "")
	defer newHeapGrowth().stop()
	for range 2 {
		const other = 77
		debug.SetGCPercent(other)
		for i := 0; currentGCPercent() == other; i++ {
			if i == 1000 {
				t.Fatal("GOGC does not change")
			}
			runtime.GC()
		}
	}
}

// A value that the operator or the program has chosen never changes.
func TestChosenGCPercentStays(t *testing.T) {
	defer debug.SetGCPercent(currentGCPercent())
	for variable, percent := range map[string]int{"100": 100, "": 70} {
		t.Setenv("GOGC", variable)
		debug.SetGCPercent(percent)
		g := newHeapGrowth()
		g.collected()
		during := currentGCPercent()
		g.stop()
		if after := currentGCPercent(); during != percent || after != percent {
			t.Errorf("GOGC=%q: %d became %d, and then %d", variable, percent, during, after)
		}
	}
}

// A server calls Pace after its program has. The end of that second call must not end the first.
func TestOnlyTheFirstPaceActs(t *testing.T) {
	defer debug.SetGCPercent(debug.SetGCPercent(defaultGCPercent))
	t.Setenv("GOGC", "")
	stopFirst := PaceGC()
	stopSecond := PaceGC()
	debug.SetGCPercent(calmGCPercent)
	if stopSecond(); !pacing.Load() {
		t.Error("the end of the second call has ended the first")
	}
	if stopFirst(); pacing.Load() || currentGCPercent() != defaultGCPercent {
		t.Errorf("after the first call has ended, pacing is %v and GOGC is %d", pacing.Load(), currentGCPercent())
	}
}

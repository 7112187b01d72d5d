package process

import (
	"runtime"
	"runtime/debug"
	"testing"
	"time"
)

func TestGCPercent(t *testing.T) {
	for live, want := range map[uint64]int{0: 200, 8 << 20: 200, 32 << 20: 200, 40 << 20: 160, 500 << 20: 100} {
		if got := gcPercent(live); got != want {
			t.Errorf("%d MiB live: GOGC is %d, want %d", live>>20, got, want)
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
	large := make([]byte, busyGrowth)
	if got := after(time.Second); got != defaultGCPercent {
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

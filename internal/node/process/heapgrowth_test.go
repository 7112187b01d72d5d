package process

import (
	"runtime"
	"runtime/debug"
	"testing"
	"testing/synctest"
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

// GOGC rises during a burst of allocations, and is restored afterwards. A value that the operator or the program has chosen never changes.
func TestBurstRaisesGCPercent(t *testing.T) {
	defer debug.SetGCPercent(currentGCPercent())
	for _, c := range []struct {
		variable string
		percent  int
		raised   bool
	}{{"", 100, true}, {"100", 100, false}, {"", 50, false}} {
		t.Setenv("GOGC", c.variable)
		debug.SetGCPercent(c.percent)
		synctest.Test(t, func(t *testing.T) {
			go manageMemory(t.Context())
			time.Sleep(quietCheck / 2)
			garbage = make([]byte, busyBytes)
			garbage = nil
			runtime.GC()
			time.Sleep(quietCheck)
			if got := currentGCPercent(); got > c.percent != c.raised {
				t.Errorf("%+v: GOGC is %d during a burst", c, got)
			}
			time.Sleep(quietCheck)
			if got := currentGCPercent(); got != c.percent {
				t.Errorf("%+v: GOGC is %d after a burst", c, got)
			}
		})
	}
}

// If the heap becomes large during a burst, the next collections lower GOGC again.
func TestGCPercentFollowsHeap(t *testing.T) {
	defer debug.SetGCPercent(debug.SetGCPercent(defaultGCPercent))
	runtime.GC()
	var g heapGrowth
	g.allow(true)
	defer g.allow(false)
	if got := currentGCPercent(); got <= defaultGCPercent {
		t.Fatalf("GOGC is %d with a small heap", got)
	}
	large := make([]byte, busyGrowth)
	for i := 0; currentGCPercent() != defaultGCPercent; i++ {
		if i == 1000 {
			t.Fatalf("GOGC stays at %d with a large heap", currentGCPercent())
		}
		runtime.GC()
	}
	runtime.KeepAlive(large)
}

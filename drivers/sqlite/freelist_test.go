package sqlite

import (
	"testing"

	"github.com/keelson-io/keelson/internal/base/machine"
)

// smallScale makes the limit of a file of 8 MiB about 1 MiB.
var smallScale = machine.Machine{Shrink: 1024}

func freeBytes(t *testing.T, l *Log) (free, limit int64) {
	t.Helper()
	total, inUse, err := l.Size(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	return total - inUse, l.freeLimit(total)
}

// scrubEverySecond scrubs the even positions from the first to before the last.
func scrubEverySecond(t *testing.T, l *Log, first, last int64) {
	t.Helper()
	var positions []int64
	for p := first; p < last; p += 2 {
		positions = append(positions, p)
	}
	if err := l.Scrub(t.Context(), positions); err != nil {
		t.Fatal(err)
	}
}

// The free list stays short without Run. A scrub of large rows frees pages. Small rows leave sparse pages, which only the packing frees.
func TestFreeListStaysShort(t *testing.T) {
	for _, size := range []int{8000, 200} {
		l := openLog(t, Options{Lazy: true, Machine: smallScale, CheckpointBytes: 4 << 20})
		end := appendBatches(t, l, 8000/size, 1000, size).Position
		_, limit := freeBytes(t, l)
		check := func(step string) {
			if free, _ := freeBytes(t, l); free > limit {
				t.Fatalf("rows of %d bytes: %d bytes are free after %s, want at most %d", size, free, step, limit)
			}
		}
		step := end / 50 // each scrub frees less than one slice of a vacuum releases
		for p := int64(2); p < end; p += step {
			scrubEverySecond(t, l, p, min(p+step, end))
			check("a scrub")
		}
		if err := l.pack(t.Context()); err != nil {
			t.Fatal(err)
		}
		check("the packing")
		if free, _ := freeBytes(t, l); free < limit/2 {
			t.Errorf("rows of %d bytes: only %d bytes are left for appends, although %d may be free", size, free, limit)
		}
	}
}

// While saves are delayed, a scrub returns at once and releases no pages. The next scrub leaves the list as long as it has become.
func TestScrubLeavesALongFreeList(t *testing.T) {
	for name, delay := range map[string]func(*Log) (end func()){
		"a hold": func(l *Log) func() {
			l.HoldWhile(func() bool { return true })
			return func() { l.HoldWhile(never) }
		},
		"a page check": func(l *Log) func() {
			l.checking <- struct{}{}
			return func() { <-l.checking }
		},
	} {
		l := openLog(t, Options{Lazy: true, Machine: smallScale, CheckpointBytes: 4 << 20})
		appendBatches(t, l, 1, 1000, 8000)
		end := delay(l)
		scrubEverySecond(t, l, 2, 700)
		end()
		long, limit := freeBytes(t, l)
		if long < 2*limit {
			t.Fatalf("%d bytes are free after a scrub during %s, want at least %d", long, name, 2*limit)
		}
		scrubEverySecond(t, l, 700, 1000)
		if free, _ := freeBytes(t, l); free < long-vacuumBytes || free > long {
			t.Errorf("the next scrub leaves %d bytes free, want about %d", free, long)
		}
	}
}

// Run shortens a list that is too long, also if FreePages would allow it.
func TestRunShortensALongFreeList(t *testing.T) {
	l := openLog(t, Options{Lazy: true, Machine: smallScale, CheckpointBytes: 4 << 20, FreePages: 90})
	appendBatches(t, l, 1, 1000, 8000)
	l.HoldWhile(func() bool { return true })
	scrubEverySecond(t, l, 2, 1000)
	l.HoldWhile(never)
	if err := l.releaseFreePages(t.Context(), 0); err != nil {
		t.Fatal(err)
	}
	if free, limit := freeBytes(t, l); free >= limit+vacuumBytes {
		t.Errorf("%d bytes are free, want about %d", free, limit)
	}
}

package sqllog

import (
	"math"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// TestScrubQueue compares the queue with a plain list.
func TestScrubQueue(t *testing.T) {
	for seed := range uint64(30) {
		r := rand.New(rand.NewPCG(seed, 0))
		var w scrubQueue
		var all []mvcc.Freed
		limit := []int{math.MaxInt, 3000, 300}[seed%3]
		bound, end := int64(0), int64(1)
		var count Kept
		for range 200 {
			var some []mvcc.Freed
			for range r.IntN(60) {
				by := max(bound+1, end-r.Int64N(500))
				position := 1 + r.Int64N(by)
				f := mvcc.Freed{By: by, Position: position, Size: position * 7919 % 3000, Keyless: position%5 == 0}
				if !slices.Contains(some, f) {
					some = append(some, f)
				}
			}
			all = append(all, some...)
			w.add(some, limit)
			if w.bytes > limit && !w.onlyOldest() {
				t.Fatalf("seed %d: the queue takes %d bytes, more than its limit", seed, w.bytes)
			}
			var inMemory Kept
			for _, b := range w.blocks {
				for _, f := range b.entries() {
					if inMemory.count(f); f.Size != f.Position*7919%3000 || f.Keyless != (f.Position%5 == 0) {
						t.Fatalf("seed %d: the queue has changed an entry to %+v", seed, f)
					}
				}
			}
			if inMemory != w.inMemory {
				t.Fatalf("seed %d: inMemory = %+v, want %+v", seed, w.inMemory, inMemory)
			}
			// The totals include evicted entries, but not popped ones.
			count.add(total(some))
			if got := w.all(); got != count {
				t.Fatalf("seed %d: all() = %+v, want %+v", seed, got, count)
			}
			end += r.Int64N(100)
			if r.IntN(3) > 0 {
				continue
			}
			bound = max(bound, end-r.Int64N(900))
			var want []int64
			all = slices.DeleteFunc(all, func(f mvcc.Freed) bool {
				if w.evictedFrom != 0 && f.By >= w.evictedFrom {
					return true
				}
				if f.By <= bound {
					want = append(want, f.Position)
				}
				return f.By <= bound
			})
			if due := w.due(bound); due != (len(want) > 0) {
				t.Fatalf("seed %d: due() = %v with %d due entries", seed, due, len(want))
			}
			got := w.popDue(bound)
			if lacks := w.evictedDue(bound); lacks {
				// The store would now rebuild the queue from the log. The test continues with an empty queue.
				w, all = scrubQueue{}, nil
			}
			count = w.all()
			slices.Sort(got)
			slices.Sort(want)
			if got, want := slices.Compact(got), slices.Compact(want); !slices.Equal(got, want) {
				t.Fatalf("seed %d: %d positions are due, want %d", seed, len(got), len(want))
			}
			if q := w.quarter(); q != 0 && (q <= bound || q > end) {
				t.Fatalf("seed %d: the oldest quarter ends at %d", seed, q)
			}
		}
	}
}

func total(freed []mvcc.Freed) (k Kept) {
	for _, f := range freed {
		k.count(f)
	}
	return k
}

// TestScrubQueueMergesDelete: a delete of many keys counts as one entry, with the sum of the keys' sizes.
func TestScrubQueueMergesDelete(t *testing.T) {
	var w scrubQueue
	w.add([]mvcc.Freed{{Position: 9, By: 9, Size: 3}, {Position: 5, By: 9, Size: 10}, {Position: 9, By: 9, Size: 3}, {Position: 9, By: 9, Size: 4}, {Position: 8, By: 9, Keyless: true}}, defaultQueueBytes)
	if want := (Kept{Entries: 3, Bytes: 20, Others: 1}); w.all() != want {
		t.Errorf("all() = %+v, want %+v", w.all(), want)
	}
	if got := w.popDue(9); !slices.Equal(got, []int64{5, 8, 9}) || w.all() != (Kept{}) {
		t.Errorf("popped %d and left %+v, want [5 8 9] and nothing", got, w.all())
	}
}

// One deletion supersedes more entries than the queue may hold. They must become due all the same.
func TestScrubQueueTakesHugeDeletion(t *testing.T) {
	const keys = 2*blockEntries + 1
	freed := []mvcc.Freed{{Position: keys + 2, By: keys + 3}}
	for i := range int64(keys) {
		freed = append(freed, mvcc.Freed{Position: 1 + i, By: keys + 1})
	}
	var w scrubQueue
	w.add(freed, 1000)
	if got := w.popDue(keys + 1); len(got) != keys {
		t.Errorf("%d entries are due, want %d", len(got), keys)
	}
}

// TestScrubQueueQuarter: scrubQueue.quarter counts evicted entries as part of the queue. If less than a quarter of the queue is in
// memory, the method returns the position where the evicted entries begin (evictedFrom).
func TestScrubQueueQuarter(t *testing.T) {
	var freed []mvcc.Freed
	for i := range int64(1000) {
		freed = append(freed, mvcc.Freed{Position: 1 + i, By: 10 + i, Size: 4})
	}
	var w scrubQueue
	for part := range slices.Chunk(freed, 100) {
		w.add(slices.Clone(part), 1300)
	}
	if w.evictedFrom != 410 || w.inMemory.Entries != 400 || w.all() != total(freed) {
		t.Fatalf("evictedFrom = %d, inMemory = %+v, all() = %+v, want 410, 400 entries, 1000 entries", w.evictedFrom, w.inMemory, w.all())
	}
	if got := w.quarter(); got != 260 {
		t.Errorf("quarter() = %d, want 260", got)
	}
	w.popDue(300)
	if got := w.quarter(); got != w.evictedFrom {
		t.Errorf("109 of 709 entries in memory: quarter() = %d, want evictedFrom", got)
	}
	w.popDue(math.MaxInt64)
	if got := w.quarter(); got != 410 || w.due(math.MaxInt64) || !w.evictedDue(got) {
		t.Errorf("only evicted entries: quarter() = %d, want 410", got)
	}
	w = scrubQueue{}
	if got := w.quarter(); got != 0 || w.due(math.MaxInt64) || w.evictedDue(math.MaxInt64) {
		t.Errorf("empty queue: quarter() = %d, want 0", got)
	}
}

// TestScrubQueueIsSmall: an entry takes at most 7 bytes on average.
func TestScrubQueueIsSmall(t *testing.T) {
	var w scrubQueue
	freed := make([]mvcc.Freed, 0, 1<<20)
	for i := range int64(1 << 20) {
		freed = append(freed, mvcc.Freed{Position: 1 + i, By: i + 100_000, Size: 300 + i%2000})
	}
	w.add(freed, defaultQueueBytes)
	if w.inMemory.Entries != 1<<20 || w.bytes > 7<<20 {
		t.Errorf("%d entries take %d bytes", w.inMemory.Entries, w.bytes)
	}
}

package watch

import (
	"fmt"
	"math"
	"math/rand/v2"
	"testing"

	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// TestIntervals compares the tree with a linear search.
func TestIntervals(t *testing.T) {
	for seed := range uint64(5) {
		r := rand.New(rand.NewPCG(seed, 1))
		key := func() string { return fmt.Sprintf("%03d", r.IntN(200)) }
		var tree intervals
		all := map[*watcher]bool{}
		for step := range 3000 {
			if len(all) > 0 && (r.IntN(3) == 0 || step > 2000) {
				for w := range all {
					tree.remove(w)
					tree.remove(w) // a second removal does nothing
					delete(all, w)
					break
				}
			} else {
				rng := mvcc.Range{Start: key(), End: key()}
				switch r.IntN(4) {
				case 0:
					rng = mvcc.NewRange([]byte(rng.Start), nil)
				case 1:
					rng.End = ""
				}
				w := &watcher{Request: Request{Range: rng}}
				tree.add(w)
				all[w] = true
			}
			k := key()
			found := map[*watcher]bool{}
			tree.find(k, func(w *watcher) {
				if found[w] {
					t.Fatalf("seed %d: %q found twice", seed, w.Range)
				}
				found[w] = true
			})
			for w := range all {
				if w.Range.Contains(k) != found[w] {
					t.Fatalf("seed %d, step %d: %q in %q: found %v", seed, step, k, w.Range, found[w])
				}
				delete(found, w)
			}
			if len(found) > 0 {
				t.Fatalf("seed %d: removed watchers are found", seed)
			}
		}
	}
}

// A range that ends just after a key is not a single key, unless it also starts there.
func TestRangeThatIncludesItsLastKey(t *testing.T) {
	var tree intervals
	tree.add(&watcher{Request: Request{Range: mvcc.Range{Start: "a", End: "c\x00"}}})
	for key, want := range map[string]bool{"a": true, "b": true, "c": true, "c\x00": false} {
		found := false
		if tree.find(key, func(*watcher) { found = true }); found != want {
			t.Errorf("%q: found is %t", key, found)
		}
	}
}

// Each commit searches the tree, so it must stay shallow even if the ranges arrive in order. The heap order of the priorities ensures that.
func TestIntervalsStayBalanced(t *testing.T) {
	const ranges, maxDepth = 1024, 40
	var depth func(n *interval, parent uint64) int
	depth = func(n *interval, parent uint64) int {
		if n == nil {
			return 0
		}
		if n.priority > parent {
			t.Fatalf("%q has a higher priority than its parent", n.r)
		}
		return 1 + max(depth(n.left, n.priority), depth(n.right, n.priority))
	}
	for _, step := range []int{1, ranges - 1} { // ascending and descending
		var tree intervals
		var all []*watcher
		for i := range ranges {
			all = append(all, &watcher{Request: Request{Range: mvcc.Range{Start: numbered(i * step % ranges)}}})
			tree.add(all[i])
		}
		full := depth(tree.root, math.MaxUint64)
		for i := 0; i < ranges; i += 2 {
			tree.remove(all[i])
		}
		if half := depth(tree.root, math.MaxUint64); max(full, half) > maxDepth {
			t.Errorf("the depth is %d, and %d with half of the ranges, want at most %d", full, half, maxDepth)
		}
	}
}

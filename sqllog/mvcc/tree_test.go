package mvcc

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/keelson-io/keelson/internal/testing/sweep"
	"github.com/keelson-io/keelson/test/kit/assert"
)

type heavy int

func (h heavy) weight() int { return int(h) }

// checkTree compares a tree with a map, and checks the tree's structure.
func checkTree(t *testing.T, r *rand.Rand, tr tree[heavy], want map[string]heavy) {
	t.Helper()
	keys := slices.Sorted(maps.Keys(want))
	total, rank := 0, map[string]int{}
	for _, k := range keys {
		rank[k] = total
		total += int(want[k])
	}
	if tr.total() != total {
		t.Fatalf("total %d, want %d", tr.total(), total)
	}
	i := 0
	for k, v := range tr.all(Everything) {
		if i >= len(keys) || k != keys[i] || v != want[k] || tr.rank(k) != rank[k] {
			t.Fatalf("item %d is %q (%d) at rank %d", i, k, v, tr.rank(k))
		}
		i++
	}
	if i != len(keys) {
		t.Fatalf("%d items, want %d", i, len(keys))
	}
	for range 20 {
		a, b := fmt.Sprintf("%05d", r.IntN(6000)), fmt.Sprintf("%05d", r.IntN(6000))
		rng := Range{Start: a, End: b}
		var wanted, live []string
		below := 0
		for _, k := range keys {
			if k < a {
				below += int(want[k])
			}
			if rng.Contains(k) {
				wanted = append(wanted, k)
				if want[k] > 0 {
					live = append(live, k)
				}
			}
		}
		if tr.rank(a) != below {
			t.Fatalf("rank of %q: %d, want %d", a, tr.rank(a), below)
		}
		if got := collect(tr.all(rng)); !slices.Equal(got, wanted) {
			t.Fatalf("all of %q: %q, want %q", rng, got, wanted)
		}
		if got := collect(tr.live(rng)); !slices.Equal(got, live) {
			t.Fatalf("live of %q: %q, want %q", rng, got, live)
		}
		if v, ok := tr.get(a); ok != (slices.Contains(keys, a)) || v != want[a] {
			t.Fatalf("get(%q) = %v, %v, want the same as in the map", a, v, ok)
		}
	}
	if tr.root != nil {
		checkNode(t, tr.root, "", "")
	}
}

func collect(seq func(func(string, heavy) bool)) (keys []string) {
	for k := range seq {
		keys = append(keys, k)
	}
	return keys
}

// checkNode checks order, bounds, sums and capacity, and returns the depth.
func checkNode(t *testing.T, n *node[heavy], low, high string) int {
	t.Helper()
	keys := keysOf(n.keys)
	if len(keys) == 0 || len(keys) > maxItems || !slices.IsSorted(keys) {
		t.Fatalf("a node with keys %q", keys)
	}
	if keys[0] < low || high != "" && keys[len(keys)-1] >= high {
		t.Fatalf("keys %q outside of [%q, %q)", keys, low, high)
	}
	sum := 0
	if n.leaf() {
		for _, v := range n.vals {
			sum += int(v)
		}
		if sum != n.total || len(n.vals) != len(keys) {
			t.Fatalf("leaf: weights sum to %d, but total is %d", sum, n.total)
		}
		return 1
	}
	depth := 0
	for i, kid := range n.kids {
		end := high
		if i+1 < len(keys) {
			end = keys[i+1]
		}
		d := checkNode(t, kid, keys[i], end)
		if depth != 0 && d != depth {
			t.Fatalf("leaves at depths %d and %d", d, depth)
		}
		depth = d
		sum += kid.total
	}
	if sum != n.total || len(n.kids) != len(keys) {
		t.Fatalf("node: weights sum to %d, but total is %d", sum, n.total)
	}
	return depth + 1
}

// TestTree sets and deletes keys in random, ascending and descending order. Earlier snapshots must not change.
func TestTree(t *testing.T) {
	for seed := range sweep.Count(uint64(6)) {
		t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) {
			r := rand.New(rand.NewPCG(seed, 1))
			var tr tree[heavy]
			want := map[string]heavy{}
			own := new(owner)
			type snapshot struct {
				tr   tree[heavy]
				want map[string]heavy
			}
			var snapshots []snapshot
			for step := range 12_000 {
				n := r.IntN(5000)
				switch seed % 3 {
				case 1:
					n = step % 5000
				case 2:
					n = 5000 - step%5000
				}
				k := fmt.Sprintf("%05d", n)
				// The tree grows and shrinks in turn, for 3,000 steps each.
				if shrinking := step/3000%2 == 1; r.IntN(10) < 2 || shrinking && r.IntN(10) < 8 {
					if shrinking && len(want) > 0 && r.IntN(2) == 0 {
						for k = range tr.all(Range{Start: k}) {
							break
						}
					}
					tr = tr.del(own, k)
					delete(want, k)
				} else {
					v := heavy(r.IntN(2))
					tr = tr.set(own, k, v)
					want[k] = v
				}
				if r.IntN(40) == 0 {
					own = new(owner)
					if r.IntN(10) == 0 {
						snapshots = append(snapshots, snapshot{tr, maps.Clone(want)})
					}
				}
			}
			checkTree(t, r, tr, want)
			for k := range maps.Clone(want) {
				tr = tr.del(own, k)
				delete(want, k)
				if len(want)%1000 == 0 {
					checkTree(t, r, tr, want)
				}
			}
			if tr.root != nil {
				t.Fatal("an empty tree has a root")
			}
			for _, s := range snapshots {
				checkTree(t, r, s.tr, s.want)
			}
		})
	}
}

// TestOldVersionLookupIsFast creates 100,000 versions of one key. Looking up an old version must take only a few steps.
func TestOldVersionLookupIsFast(t *testing.T) {
	const n = 100_000
	rec := record{}.with(Version{Main: 2, Count: 1})
	for main := int64(4); main <= 2*n; main += 2 {
		rec = rec.with(Version{Main: main, Count: 1})
	}
	for rev := int64(-1); rev <= 2*n+3; rev++ {
		v := rec.at(rev)
		want := min(rev/2*2, 2*n)
		if rev < 2 {
			if v != nil {
				t.Fatalf("at(%d) = %+v, want nil", rev, v)
			}
			continue
		}
		if v == nil || v.Main != want {
			t.Fatalf("at %d: %+v, want revision %d", rev, v, want)
		}
	}
	for _, rev := range []int64{2, 3, 777, n, 2*n - 2} {
		steps := 0
		for p := rec.older; p != nil && p.Main > rev; steps++ {
			if p.jump != nil && p.jump.Main > rev {
				p = p.jump
			} else {
				p = p.prev
			}
		}
		if steps > 60 {
			t.Errorf("finding revision %d takes %d steps", rev, steps)
		}
	}
}

// Ascending keys fill their leaves, leaves have little spare capacity, and a tree shrinks with its keys.
func TestTreeWastesLittleMemory(t *testing.T) {
	var tr tree[heavy]
	own, key := new(owner), func(i int) string { return fmt.Sprintf("%03d", i) }
	for i := range 2 * maxItems {
		tr = tr.set(own, key(i), 1)
		if last := tr.leaves()[i/maxItems]; cap(last.vals) > len(last.vals)*5/4+1 {
			t.Fatalf("a leaf of %d keys has room for %d", len(last.vals), cap(last.vals))
		}
	}
	assert.Equal(t, len(tr.leaves()), 2)
	for i := range 2 * maxItems {
		if i%maxItems != 0 {
			tr = tr.del(own, key(i))
		}
	}
	assert.Equal(t, tr.root.leaf(), true)
}

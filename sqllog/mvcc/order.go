package mvcc

import (
	"cmp"
	"iter"
	"slices"
)

// InLogOrder yields the live keys with their versions, by ascending position. That is also the order of their revisions.
// The iteration takes 16 bytes for each key, because it sorts references to the tree and copies no keys.
func (ix *Index) InLogOrder() iter.Seq2[string, *Version] {
	type reference struct {
		position   int64
		leaf, item uint32
	}
	return func(yield func(string, *Version) bool) {
		leaves, order := ix.keys.leaves(), make([]reference, 0, ix.Keys())
		for leaf, n := range leaves {
			for item, rec := range n.vals {
				if !rec.Tombstone() {
					order = append(order, reference{rec.Position, uint32(leaf), uint32(item)})
				}
			}
		}
		slices.SortFunc(order, func(a, b reference) int { return cmp.Compare(a.position, b.position) })
		var j joiner
		for _, r := range order {
			if n := leaves[r.leaf]; !yield(j.join(n.keys.at(int(r.item))), n.vals[r.item].Version) {
				return
			}
		}
	}
}

// LivePositions returns the log positions of the live keys, in ascending order.
func (ix *Index) LivePositions() []int64 {
	positions := make([]int64, 0, ix.Keys())
	for _, rec := range ix.keys.items(Everything) {
		if !rec.Tombstone() {
			positions = append(positions, rec.Position)
		}
	}
	slices.Sort(positions)
	return positions
}

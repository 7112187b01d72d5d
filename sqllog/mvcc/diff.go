package mvcc

import (
	"iter"
	"strings"
)

// Difference is a key whose live version differs between two indexes. Before or After is nil if the key does not exist on that side.
type Difference struct {
	Key           string
	Before, After *Version
}

// KeysChangedSince yields the keys whose live version is not the one in an earlier index of the same log, in the order of the keys.
// It needs no history, so compactions in between do not matter. It skips the parts that the two indexes share.
func (ix *Index) KeysChangedSince(earlier *Index) iter.Seq[Difference] {
	live := func(r record) *Version {
		if r.Version == nil || r.Tombstone() {
			return nil
		}
		return r.Version
	}
	return func(yield func(Difference) bool) {
		earlier.keys.compare(ix.keys, func(key splitKey, old, now record) bool {
			before, after := live(old), live(now)
			same := before == after || before != nil && after != nil && before.Main == after.Main && before.Sub == after.Sub
			return same || yield(Difference{key.String(), before, after})
		})
	}
}

// LeasesChangedSince yields the leases that were granted or revoked since an earlier index of the same log, as they were and as they are.
// One of the two is nil, unless the ID was granted again with another TTL.
func (ix *Index) LeasesChangedSince(earlier *Index) iter.Seq2[*Lease, *Lease] {
	return func(yield func(before, after *Lease) bool) {
		earlier.leases.compare(ix.leases, func(_ splitKey, before, after *Lease) bool {
			return before != nil && after != nil && before.TTL == after.TTL || yield(before, after)
		})
	}
}

// compare calls visit for each key outside the leaves that the trees share, until it returns false. A missing value is zero.
func (t tree[V]) compare(other tree[V], visit func(key splitKey, ours, theirs V) bool) {
	var missing V
	a, b := leafCursor[V]{leaves: t.leaves()}, leafCursor[V]{leaves: other.leaves()}
	for more := true; more; {
		var order int
		switch inA, inB := a.valid(), b.valid(); {
		case !inA && !inB:
			return
		case !inA:
			order = 1
		case !inB:
			order = -1
		case a.leaves[0] == b.leaves[0] && a.item == b.item:
			a.skipLeaf()
			b.skipLeaf()
			continue
		default:
			order = strings.Compare(a.key().String(), b.key().String())
		}
		switch {
		case order < 0:
			key := a.key()
			more = visit(key, a.take(), missing)
		case order > 0:
			key := b.key()
			more = visit(key, missing, b.take())
		default:
			key := a.key()
			more = visit(key, a.take(), b.take())
		}
	}
}

// leafCursor points to an item of the first of some leaves.
type leafCursor[V weighted] struct {
	leaves []*node[V]
	item   int
}

// valid moves past the end of a leaf, and reports whether an item is left.
func (c *leafCursor[V]) valid() bool {
	for len(c.leaves) > 0 && c.item == len(c.leaves[0].vals) {
		c.skipLeaf()
	}
	return len(c.leaves) > 0
}

func (c *leafCursor[V]) skipLeaf() { c.leaves, c.item = c.leaves[1:], 0 }

func (c *leafCursor[V]) key() splitKey { return c.leaves[0].keys.at(c.item) }

func (c *leafCursor[V]) take() V {
	c.item++
	return c.leaves[0].vals[c.item-1]
}

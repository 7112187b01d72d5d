package mvcc

import (
	"container/heap"
	"iter"
	"strings"

	"github.com/keelson-io/keelson/drivers"
)

// CountChanges returns how many changes the index has in r, at the given revision or later. It gives up and returns false if r has more
// than maxKeys keys. Deleted keys count until they are pruned.
func (ix *Index) CountChanges(r Range, from int64, maxKeys int) (n int64, ok bool) {
	for _, rec := range ix.keys.items(r) {
		if maxKeys--; maxKeys < 0 {
			return 0, false
		}
		n += int64(rec.versions() - rec.below(from))
	}
	return n, true
}

// Changes yields the changes in some ranges, in order of revision and sub revision. The map gives the first revision for each range,
// which must not be below ix.Compact. The ranges may overlap; each change is yielded once.
//
// The events are those that Events finds in the log, but without values. The caller owns them. Changes visits every key of the ranges
// once, and then takes logarithmic time for each event.
func (ix *Index) Changes(from map[Range]int64) iter.Seq[*Event] {
	return func(yield func(*Event) bool) {
		for keys := ix.cursors(from); len(keys) > 0; {
			c := keys[0]
			if !yield(ix.event(c.key, *c.version, nil)) {
				return
			}
			if c.n++; c.n == c.rec.versions() {
				heap.Pop(&keys)
				continue
			}
			c.version = c.rec.nth(c.n)
			heap.Fix(&keys, 0)
		}
	}
}

// cursor points to one version of a key.
type cursor struct {
	key     string
	rec     record
	n       int
	version *Version // rec.nth(n)
}

// cursors is a heap with the oldest version on top.
type cursors []*cursor

// cursors returns a cursor for each key that has a wanted change. The cursor points to the first such change.
func (ix *Index) cursors(from map[Range]int64) (keys cursors) {
	seen := make(map[record]*cursor)
	for r, rev := range from {
		for key, rec := range ix.keys.items(r) {
			if rec.Main < rev {
				continue
			}
			n := rec.below(rev)
			if c := seen[rec]; c == nil {
				seen[rec] = &cursor{key.String(), rec, n, rec.nth(n)}
				keys = append(keys, seen[rec])
			} else if n < c.n {
				c.n, c.version = n, rec.nth(n)
			}
		}
	}
	heap.Init(&keys)
	return keys
}

func (h cursors) Len() int      { return len(h) }
func (h cursors) Swap(i, j int) { h[i], h[j] = h[j], h[i] }
func (h *cursors) Push(c any)   { *h = append(*h, c.(*cursor)) }

func (h cursors) Less(i, j int) bool {
	a, b := h[i].version, h[j].version
	return a.Main < b.Main || a.Main == b.Main && a.Sub < b.Sub
}

func (h *cursors) Pop() any {
	last := (*h)[len(*h)-1]
	*h = (*h)[:len(*h)-1]
	return last
}

// below returns how many of the key's versions have a revision below rev.
func (r record) below(rev int64) int {
	if r.Main < rev {
		return r.versions()
	}
	if p := r.older.at(rev - 1); p != nil {
		return int(p.depth) + 1
	}
	return 0
}

// nth returns one of the key's versions. The oldest one has the number 0.
func (r record) nth(n int) *Version {
	if n == r.versions()-1 {
		return r.Version
	}
	p := r.older
	for int(p.depth) > n {
		if int(p.jump.depth) >= n {
			p = p.jump
		} else {
			p = p.prev
		}
	}
	return &p.Version
}

// Events returns the key changes in the entry e. It returns none if the entry's revision is below the argument "from". It sets
// Event.Replaces if the index has the key's previous version. It returns *drivers.DamagedValues if a change lacks its value
// (Entry.Damaged).
func (ix *Index) Events(e *drivers.Entry, from int64) ([]*Event, error) {
	_, kind, meta, err := withoutUser(e)
	if err != nil {
		return nil, err
	}
	switch kind {
	case KindPut:
		key, v, err := decodePut(meta)
		if err != nil || v.Main < from {
			return nil, err
		}
		if lacksValue(e, &v) {
			return nil, errDamaged(e)
		}
		v.Position = e.Position
		return []*Event{ix.event(key, v, e.Value)}, nil
	case KindDelete:
		main, sub, keys, _, err := decodeDelete(meta)
		if err != nil || main < from {
			return nil, err
		}
		events := make([]*Event, len(keys))
		for i, k := range keys {
			events[i] = ix.event(k, Version{Main: main, Sub: sub + int32(i), Position: e.Position}, nil)
		}
		return events, nil
	}
	return nil, nil
}

func (ix *Index) event(key string, v Version, value []byte) *Event {
	ev := &Event{Key: key, Value: value, Version: v}
	if prev := ix.PrevVersion(key, v.Main); prev != nil {
		ev.Replaces = new(*prev)
	}
	return ev
}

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

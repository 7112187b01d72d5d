package mvcc

import (
	"container/heap"
	"iter"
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

package mvcc

import (
	"cmp"
	"fmt"
	"math"
	"slices"
)

// A marker raises the current revision by any amount, and changes no key. `etcdutl snapshot restore --bump-revision` writes one, so
// that new revisions are higher than any revision that clients have seen. etcd stores a marker as an empty row: a version of the empty
// key. Clients cannot read that row, but HashKV includes it. The index holds a marker until a compaction frees it.

type marker struct{ rev, pos int64 }

// Bump is an internal request that raises the revision by a positive amount, and compacts at the new revision. Clients must then list
// again. Only root may send it.
type Bump struct {
	By int64
	// Above, if set, is a revision that another history has reached. The raise then counts from there if that is higher, and the request
	// does nothing if an earlier raise has passed it.
	Above int64
}

// Skip is an internal request that raises the revision to To, unless the store has reached it. Unlike Bump it keeps the history.
// It is for revisions that clients may have seen, but that have changed no key.
type Skip struct{ To int64 }

// Raised returns the revision to which the store was last raised, or 0.
func (ix *Index) Raised() int64 {
	if len(ix.markers) == 0 {
		return 0
	}
	return ix.markers[len(ix.markers)-1].rev
}

// maxRaised leaves revisions for later writes.
const maxRaised = math.MaxInt64 / 4 * 3

func (ev *evaluator) skip(r *Skip) error {
	b := ev.b
	if r.To > maxRaised {
		return fmt.Errorf("the revision cannot be raised to %d", r.To)
	}
	if r.To > b.ix.Rev {
		b.beforeOwnRevision(r.To)
		b.applyMarker(r.To, b.emit(KindMarker, appendInts(nil, r.To), nil))
	}
	return nil
}

func (ev *evaluator) bump(r *Bump) error {
	b := ev.b
	if r.Above > 0 && r.Above < b.ix.Raised() {
		return nil
	}
	from := max(b.ix.Rev, r.Above)
	if r.By <= 0 || r.By > maxRaised-from {
		return fmt.Errorf("revision %d cannot be raised by %d", from, r.By)
	}
	rev := from + r.By
	b.beforeOwnRevision(rev)
	b.applyMarker(rev, b.emit(KindMarker, appendInts(nil, rev), nil))
	b.applyCompaction(rev, b.emit(KindCompaction, appendInts(nil, rev), nil))
	return nil
}

func (b *Builder) applyMarker(rev, pos int64) {
	b.ix.markers = append(slices.Clip(b.ix.markers), marker{rev, pos})
	b.advance(rev, pos)
}

// compactMarkers discards all markers up to rev, except the last of them.
func (b *Builder) compactMarkers(rev int64) {
	if last := lastMarker(b.ix.markers, rev); last > 0 {
		for _, m := range b.ix.markers[:last] {
			b.discard(m.pos)
		}
		b.ix.freedMarkers = slices.Concat(b.ix.freedMarkers, b.ix.markers[:last])
		b.ix.markers = slices.Clone(b.ix.markers[last:])
	}
}

// lastMarker returns the index of the last marker up to rev, or -1.
func lastMarker(markers []marker, rev int64) int {
	n, _ := slices.BinarySearchFunc(markers, rev+1, func(m marker, rev int64) int { return cmp.Compare(m.rev, rev) })
	return n - 1
}

// keptMarker reports whether the marker at revision main survives a compaction at rev.
func (ix *Index) keptMarker(main, rev int64) bool {
	if main > rev {
		return true
	}
	last := lastMarker(ix.markers, rev)
	return last >= 0 && ix.markers[last].rev == main
}

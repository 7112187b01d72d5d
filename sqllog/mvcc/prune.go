package mvcc

import (
	"slices"

	"github.com/keelson-io/keelson/drivers"
)

// Prunable returns the keys that would lose versions in a compaction at rev. It starts at the given key, and visits at most limit keys,
// whether or not they are prunable. It also returns the key where the next call should start, or "" if no key is left.
func (ix *Index) Prunable(from string, rev int64, limit int) (keys []string, next string) {
	seen := 0
	for k, rec := range ix.keys.items(Range{Start: from}) {
		if seen == limit {
			return keys, k.String()
		}
		seen++
		if rec.prunable(rev) {
			keys = append(keys, k.String())
		}
	}
	return keys, ""
}

// keep returns how many of the key's newest versions survive a compaction at rev:
//   - All versions at or after rev survive. As in etcd, that includes tombstones, because a watch may start at rev.
//   - If the key did not change at rev, its newest earlier version survives too, unless that version is a tombstone.
func (r record) keep(rev int64) (n int) {
	v, older := r.Version, r.older
	for v.Main >= rev {
		n++
		if v.Main == rev && (older == nil || older.Main < rev) || older == nil {
			return n
		}
		v, older = &older.Version, older.prev
	}
	if !v.Tombstone() {
		n++
	}
	return n
}

func (r record) versions() int {
	if r.older == nil {
		return 1
	}
	return int(r.older.depth) + 2
}

// VersionsOf returns how many versions of a key the index holds.
func (ix *Index) VersionsOf(key string) int {
	if rec, ok := ix.keys.get(key); ok {
		return rec.versions()
	}
	return 0
}

func (r record) prunable(rev int64) bool {
	if r.older == nil && !r.Tombstone() {
		return false
	}
	return r.keep(rev) < r.versions()
}

// Freed describes a log entry that is no longer needed, and so may be scrubbed.
type Freed struct {
	// Freed.Position is the entry's position. Freed.By is the position of the entry that superseded it. For a tombstone the two
	// positions are equal. Among the versions of one key, a newer version never has a lower Freed.By than an older one.
	Position, By int64
	// Size is the length of the key plus the value. For a Keyless entry it is the entry's size, or 0 if that is small.
	Size int64
	// Keyless is set for entries other than puts and deletes.
	Keyless bool
}

// Positions returns the positions of the freed entries, in the same order.
func Positions(freed []Freed) []int64 {
	out := make([]int64, len(freed))
	for i, f := range freed {
		out[i] = f.Position
	}
	return out
}

// Prune removes from the index those versions of the given keys that a compaction at rev frees. The revision must not be above the
// compact revision. Prune returns the freed entries, unordered and possibly with duplicates.
func (b *Builder) Prune(keys []string, rev int64) (freed []Freed) {
	for _, key := range keys {
		rec, ok := b.ix.keys.get(key)
		if !ok || !rec.prunable(rev) {
			continue
		}
		kept, n := []Version{}, rec.keep(rev)
		freed = slices.Grow(freed, rec.versions()-n)
		older, by := rec.older, int64(0)
		for v := rec.Version; v != nil; {
			if len(kept) < n {
				kept = append(kept, *v)
			} else {
				if v.Tombstone() { // the newest version is freed only if it is a tombstone
					by = v.Position
				}
				freed = append(freed, Freed{Position: v.Position, By: by, Size: int64(len(key)) + int64(v.Size)})
			}
			by = v.Position
			if v = nil; older != nil {
				v, older = &older.Version, older.prev
			}
		}
		if len(kept) == 0 {
			b.ix.keys = b.ix.keys.del(b.own, key)
			continue
		}
		b.ix.keys = b.ix.keys.set(b.own, key, chain(kept))
	}
	return freed
}

// chain builds a record from versions, which must be sorted newest first.
func chain(versions []Version) record {
	var older *past
	for _, v := range slices.Backward(versions[1:]) {
		older = push(v, older)
	}
	return record{Version: new(versions[0]), older: older}
}

// TakeGarbage returns the superseded entries that are neither puts nor deletes, and removes them from the builder. It also trims
// compacted revisions from ix.marks.
func (b *Builder) TakeGarbage() []Freed {
	g := b.garbage
	for h := b.ix.garbage; h != nil; h = h.below {
		g = append(g, h.freed...)
	}
	b.ix.garbage, b.garbage = nil, nil
	b.ix.freedMarkers = nil
	n := 0
	for n+1 < len(b.ix.marks) && b.ix.marks[n+1].rev <= b.ix.Compact {
		n++
	}
	b.ix.marks = slices.Clone(b.ix.marks[n:])
	return g
}

// pruneBatch is how many keys TakeSuperseded visits for each call of Prune.
const pruneBatch = 20_000

// TakeSuperseded saves memory during a load. It removes the superseded entries from the builder, which is safe because no later entry
// depends on them. It returns these entries unordered, possibly with duplicates. The argument is the last position loaded.
func (b *Builder) TakeSuperseded(position int64) (freed []Freed) {
	ix := b.Index(drivers.End{Position: position})
	for from, more := "", ix.Compact > 0; more; {
		keys, next := ix.Prunable(from, ix.Compact, pruneBatch)
		freed = append(freed, b.Prune(keys, ix.Compact)...)
		from, more = next, next != ""
	}
	return append(freed, b.TakeGarbage()...)
}

// Versions returns the number of versions in the index, and their total size in bytes (key plus value). It walks the whole index.
func (ix *Index) Versions() (n, bytes int64) {
	for key, rec := range ix.keys.items(Everything) {
		n, bytes = n+1, bytes+int64(key.len())+int64(rec.Size)
		for p := rec.older; p != nil; p = p.prev {
			n, bytes = n+1, bytes+int64(key.len())+int64(p.Size)
		}
	}
	return n, bytes
}

// Garbage returns the number of superseded entries other than puts and deletes.
func (ix *Index) Garbage() int { return ix.garbage.size() }

// MuchGarbage reports whether those entries are so large that they are worth a scrub of their own.
func (ix *Index) MuchGarbage() bool {
	var bytes int64
	for h := ix.garbage; h != nil; h = h.below {
		for _, f := range h.freed {
			bytes += f.Size
		}
	}
	return bytes > 1<<20
}

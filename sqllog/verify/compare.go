package verify

import (
	"maps"
	"slices"

	"github.com/keelson-io/keelson/internal/base/units"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// compare compares the index that a server loads with the state that the second pass rebuilt (rules I6, I8, I11 and I12).
func (w *walk) compare() {
	if rev := max(w.main, w.compact, 1); w.index.Rev != rev {
		w.report("I6", 0, "the index is at revision %d, but the log is at %d", w.index.Rev, rev)
	}
	if compact := w.compact; w.index.Compact != compact && compact > 0 {
		w.report("I6", 0, "the index is compacted at revision %d, but the log at %d", w.index.Compact, compact)
	}
	// Sort the keys, so that the order of the findings is deterministic.
	for _, key := range slices.Sorted(maps.Keys(w.keys)) {
		v := w.keys[key]
		got := w.index.Get(key, w.index.Rev)
		switch {
		case got == nil:
			w.report("I6", v.Position, "key %q is not in the index", key)
		case *got != v:
			w.report("I6", v.Position, "the index has key %q at another position, %d, with revision %d", key, got.Position, got.Main)
		}
		if v.Lease != 0 && w.index.Lease(v.Lease) == nil {
			w.report("I8", v.Position, "key %q is attached to lease %x, which does not exist", key, v.Lease)
		}
	}
	var found int64
	for key, v := range w.index.Scan(mvcc.Everything, w.index.Rev) {
		found++
		if _, exists := w.keys[key]; !exists {
			w.report("I6", v.Position, "key %q is in the index, but does not exist in the log", key)
		}
	}
	if found != w.index.Keys() {
		w.report("I6", 0, "the index counts %s, but has %d", units.Count(w.index.Keys(), "key"), found)
	}
	w.compareLeases()
	w.compareAuth()
	w.compareMembers()
}

// compareLeases checks that each lease lists exactly the keys that are attached to it (rule I8).
func (w *walk) compareLeases() {
	attached := map[int64]int{}
	for _, v := range w.keys {
		if v.Lease != 0 {
			attached[v.Lease]++
		}
	}
	for l := range w.index.Leases() {
		if l.KeyCount() != attached[l.ID] {
			w.report("I8", 0, "lease %x lists %s, but %s attached to it", l.ID, units.Count(l.KeyCount(), "key"), units.Agree(attached[l.ID], "is", "are"))
		}
		for key := range l.Keys() {
			if w.keys[key].Lease != l.ID {
				w.report("I8", w.keys[key].Position, "lease %x lists key %q, which is not attached to it", l.ID, key)
			}
		}
	}
}

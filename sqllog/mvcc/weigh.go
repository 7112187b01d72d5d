package mvcc

import "runtime"

// Weigh calls visit for each key of r that the index has, in order, until visit returns false. live is the key's current version, or
// nil if the key is deleted. old is the number of its other versions, deletions included. oldBytes is their size: keys plus values.
func (ix *Index) Weigh(r Range, visit func(key string, live *Version, old, oldBytes int64) bool) {
	batch := make([]weighed, 0, 2*maxItems)
	for key, rec := range ix.keys.all(r) {
		if batch = append(batch, weighed{key, rec}); len(batch) == cap(batch) {
			if !weighBatch(batch, visit) {
				return
			}
			batch = batch[:0]
		}
	}
	weighBatch(batch, visit)
}

type weighed struct {
	key string
	record
}

func weighBatch(batch []weighed, visit func(key string, live *Version, old, oldBytes int64) bool) bool {
	// Versions are scattered in memory. A tight loop over them lets the processor wait for many at a time.
	touched := 0
	for _, w := range batch {
		if touched += int(w.Size); w.older != nil {
			touched += int(w.older.Size)
		}
	}
	runtime.KeepAlive(touched)
	for _, w := range batch {
		live, old, values := w.Version, int64(0), int64(0)
		if w.Tombstone() {
			live, old = nil, 1
		}
		for p := w.older; p != nil; p = p.prev {
			old, values = old+1, values+int64(p.Size)
		}
		if !visit(w.key, live, old, old*int64(len(w.key))+values) {
			return false
		}
	}
	return true
}

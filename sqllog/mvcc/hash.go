package mvcc

import (
	"hash/crc32"
	"slices"

	"github.com/keelson-io/keelson/drivers"
)

// Hasher computes etcd's HashKV from log entries (see etcd's server/storage/mvcc/hash.go). The hash is a CRC32 (Castagnoli) of the
// revisions and KeyValues up to a given revision. It includes only the rows that etcd still holds after compaction. The index
// decides which versions the compaction keeps, so scrubbing does not affect the hash.
//
// etcd has an extra rule for versions at or below the compact revision. Such a version is hashed only if it is still the key's live
// version at the hashed revision. The rule does not apply if the store is empty at the hashed revision (Hasher.empty).
type Hasher struct {
	ix     *Index
	rev    int64
	empty  bool // no key exists at rev, and there is no KindMarker entry up to rev
	sum    uint32
	buf    []byte
	record Record // reused for each entry
}

// NewHasher returns a Hasher that computes HashKV for revision rev.
func (ix *Index) NewHasher(rev int64) *Hasher {
	h := &Hasher{ix: ix, rev: rev, empty: lastMarker(ix.markers, rev) < 0}
	for range ix.Scan(Everything, rev) {
		h.empty = false
		break
	}
	h.write([]byte("key")) // the name of etcd's bucket
	return h
}

// Compaction records that the compact revision moved from Before to Revision.
type Compaction struct{ Before, Revision int64 }

// NewCompactionHasher starts the hash that etcd computes during the compaction c. That hash is taken at c.Revision, and uses the
// previous compact revision, c.Before. The index and the log must still have all versions that c frees.
func (ix *Index) NewCompactionHasher(c Compaction) *Hasher {
	before := *ix
	before.Compact = c.Before
	before.markers = slices.Concat(ix.freedMarkers, ix.markers)
	h := before.NewHasher(c.Revision)
	// A compaction keeps the tombstones of its own revision. So the store does not count as empty if c.Revision deleted a key.
	h.empty = h.empty && !before.deletedAt(c.Revision)
	return h
}

// deletedAt reports whether revision rev deleted a key.
func (ix *Index) deletedAt(rev int64) bool {
	for _, rec := range ix.keys.items(Everything) {
		if v := rec.at(rev); v != nil && v.Main == rev && v.Tombstone() {
			return true
		}
	}
	return false
}

func (h *Hasher) write(p []byte) {
	h.sum = crc32.Update(h.sum, crc32.MakeTable(crc32.Castagnoli), p)
}

// Add hashes the next entry of the log. The entry must include its value, unless Entry.Damaged is set. If the hash needs
// a damaged value, Add returns *drivers.DamagedValues.
func (h *Hasher) Add(e *drivers.Entry) error {
	if !changesKeys(e.Kind) && e.Kind != KindMarker {
		return nil
	}
	if err := h.record.decode(e); err != nil {
		return err
	}
	for i := range h.record.Changes {
		if c := &h.record.Changes[i]; h.counts(c.Key, &c.Version) {
			if lacksValue(e, &c.Version) {
				return errDamaged(e)
			}
			h.change(c.Key, &c.Version, c.Value)
		}
	}
	if e.Kind == KindMarker {
		h.marker(h.record.Marker)
	}
	return nil
}

func (h *Hasher) marker(main int64) {
	if main <= h.rev && h.ix.keptMarker(main, h.ix.Compact) && (main > h.ix.Compact || h.ix.keptMarker(main, h.rev)) {
		h.buf = AppendRevision(h.buf[:0], main, 0, false)
		h.write(h.buf)
	}
}

// counts reports whether etcd includes v in the hash.
func (h *Hasher) counts(key string, v *Version) bool {
	switch {
	case v.Main > h.rev:
		return false
	case v.Main > h.ix.Compact:
		return true
	case v.Tombstone() || !h.ix.Kept(key, v.Main, v.Sub):
		return false
	case h.empty:
		return true
	}
	at := h.ix.Get(key, h.rev)
	return at != nil && at.Main == v.Main && at.Sub == v.Sub
}

// change hashes one row of etcd's key bucket.
func (h *Hasher) change(key string, v *Version, value []byte) {
	b := AppendRevision(h.buf[:0], v.Main, v.Sub, v.Tombstone())
	if v.Tombstone() {
		b = AppendKeyValue(b, key, &Version{}, nil)
	} else {
		b = AppendKeyValue(b, key, v, value)
	}
	h.buf = b
	h.write(b)
}

// Sum returns the hash of the entries added so far.
func (h *Hasher) Sum() uint32 { return h.sum }

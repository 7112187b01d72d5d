package etcdfile

import "hash/crc32"

// Status is the output of etcdutl snapshot status, with the same JSON names.
type Status struct {
	// Hash is the CRC-32 (Castagnoli) of the buckets' names, keys and values. Files with equal content have equal hashes.
	Hash uint32 `json:"hash"`
	// Revision is the last row's revision. The compact revision may be higher; see Meta.Revision.
	Revision int64 `json:"revision"`
	// TotalKey counts the live keys after the last row. As in etcdutl, a bump marker counts as one more key.
	TotalKey int `json:"totalKey"`
	// TotalSize is the database's size in bytes, without the hash and the reserved space after the last page.
	TotalSize int64 `json:"totalSize"`
	// Version is the storage version.
	Version string `json:"version"`
}

// Status reads the whole file, and holds all keys in memory. The result includes rows that an unfinished compaction has not yet deleted.
func (f *File) Status() (Status, error) {
	s := Status{TotalSize: f.image.size(), Version: f.meta.Version}
	add := func(b []byte) { s.Hash = crc32.Update(s.Hash, castagnoli, b) }
	keys := map[string]struct{}{}
	w := newWalk(f.image)
	for _, b := range f.buckets {
		add([]byte(b.name))
		err := w.elements(b, func(e element) error {
			add(e.key)
			add(e.value)
			if b.name != keyBucket {
				return nil
			}
			row, key, err := parseRow(e.key, e.value)
			if s.Revision = row.Main; row.Tombstone {
				delete(keys, string(key))
			} else {
				keys[string(key)] = struct{}{}
			}
			return err
		})
		if err != nil {
			return Status{}, err
		}
	}
	s.TotalKey = len(keys)
	return s, nil
}

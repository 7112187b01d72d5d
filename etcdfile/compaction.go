package etcdfile

// compaction computes which rows survive a compaction in etcd 3.5.16 and later. It holds every key in memory.
//
// Of the rows up to the compact revision, etcd keeps only the last row of each key. Tombstones have special rules:
//   - A tombstone below the compact revision is dropped.
//   - A tombstone exactly at the compact revision is kept. The key's later rows in that revision are dropped.
//   - A tombstone of an already deleted key is dropped, because etcd's index ignores it.
type compaction struct {
	at   int64
	keys map[string]candidate
}

// candidate is the last row that was recorded for a key so far. It is the key's only row that may survive the compaction.
type candidate struct {
	Revision
	deleted bool
}

// add records the next row. Rows must be in ascending order. The caller may reuse the key's bytes.
func (c *compaction) add(row Row, key []byte) {
	if row.Main > c.at {
		return
	}
	last, known := c.keys[string(key)]
	if known && last.deleted && (row.Tombstone || last.Main == c.at) {
		return
	}
	c.keys[string(key)] = candidate{row.Revision, row.Tombstone}
}

// kept returns the revisions, up to c.at, of the rows that the compaction keeps.
func (c *compaction) kept() map[Revision]struct{} {
	kept := map[Revision]struct{}{}
	for _, last := range c.keys {
		if !last.deleted || last.Main == c.at {
			kept[last.Revision] = struct{}{}
		}
	}
	return kept
}

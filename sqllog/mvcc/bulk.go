package mvcc

import (
	"cmp"
	"slices"

	"github.com/keelson-io/keelson/drivers"
)

// An entry that changes no key is usually tiny. Some are not: a Barrier with Room, a long lineage, an inventory, the record of trust, or
// a large role. The retention must know their sizes when they are superseded, or it would let them fill the quota. So the index
// remembers the size of each such entry until then.

// minBulk is the smallest size that is remembered. A smaller entry weighs about as much as the overhead of its row.
const minBulk = 256

// bulk is the size of the large entry at a position.
type bulk struct{ position, size int64 }

// plainMeta is the first byte of the Entry.Meta of a KindBarrier entry that holds nothing. The size of its value may follow, because a
// load reads no values. Versions up to 0.5 ignore that number.
const plainMeta = 0

func (b *Builder) writeBarrier(room int) {
	meta := []byte{plainMeta}
	if room > 0 {
		meta = appendInts(meta, int64(room))
	}
	b.discard(b.emit(KindBarrier, meta, make([]byte, room)))
}

// sizeOf returns the size of an entry that changes no key. It does not need the value.
func sizeOf(e *drivers.Entry) int64 {
	var room int64
	if e.Kind == KindBarrier && len(e.Meta) > 1 && e.Meta[0] == plainMeta && decodeInts(e.Meta[1:], &room) == nil {
		return room
	}
	return int64(len(e.Meta))
}

// noteBulk is called for each entry, in the order of the log, before it is applied.
func (b *Builder) noteBulk(e *drivers.Entry) {
	if !changesKeys(e.Kind) {
		if size := sizeOf(e); size >= minBulk {
			b.ix.bulks = append(b.ix.bulks, bulk{e.Position, size})
		}
	}
}

// takeBulk forgets the entry at a position, and returns its size. That is 0 for a small entry.
func (b *Builder) takeBulk(position int64) int64 {
	all := b.ix.bulks
	i, found := slices.BinarySearchFunc(all, position, func(x bulk, p int64) int { return cmp.Compare(x.position, p) })
	if !found {
		return 0
	}
	b.ix.bulks = slices.Concat(all[:i], all[i+1:])
	return all[i].size
}

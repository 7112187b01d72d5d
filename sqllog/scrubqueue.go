package sqllog

import (
	"cmp"
	"encoding/binary"
	"math"
	"slices"

	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// defaultQueueBytes limits the memory of the scrub queue. It is enough for about six million entries.
const defaultQueueBytes = 32 << 20

// blockEntries is the maximum number of entries in a block.
const blockEntries = 64 << 10

// scrubQueue holds freed entries until it is time to delete them from the log. The zero value is empty.
//
// The queue takes a few bytes per entry, up to maxQueueBytes. A full queue evicts the most recently superseded entries, and keeps
// only their totals. It never evicts the oldest. When the evicted entries are due, Prune reads the log to find them again
// (survey.go). A server also reads the log to fill its queue when it restarts or takes over the scrubbing.
type scrubQueue struct {
	blocks   []block // sorted by block.first
	bytes    int
	inMemory Kept // totals of the entries in blocks
	// evictedFrom is a log position, or 0 if nothing was evicted. Entries superseded at or after that position were dropped to save
	// memory. The field "evicted" has their totals.
	evictedFrom int64
	evicted     Kept
}

// block holds delta-encoded entries, sorted by mvcc.Freed.By and then by position.
type block struct {
	first, last int64 // the lowest and the highest By
	kept        Kept
	data        []byte
}

// add queues the freed entries. It modifies the given slice. A log entry that deleted many keys may appear in the slice many
// times, but is queued only once.
func (q *scrubQueue) add(freed []mvcc.Freed, limit int) {
	slices.SortFunc(freed, func(a, b mvcc.Freed) int {
		return cmp.Or(cmp.Compare(a.By, b.By), cmp.Compare(a.Position, b.Position))
	})
	freed = merge(freed)
	for part := range slices.Chunk(freed, blockEntries) {
		if q.evictedFrom != 0 {
			n, _ := slices.BinarySearchFunc(part, q.evictedFrom, func(f mvcc.Freed, by int64) int { return cmp.Compare(f.By, by) })
			for _, f := range part[n:] {
				q.evicted.count(f)
			}
			part = part[:n]
		}
		if len(part) == 0 {
			continue
		}
		b := block{first: part[0].By, last: part[len(part)-1].By}
		by := b.first
		for _, f := range part {
			b.data = binary.AppendUvarint(b.data, uint64(f.By-by))
			b.data = binary.AppendUvarint(b.data, uint64(f.By-f.Position))
			size := uint64(f.Size) << 1
			if f.Keyless {
				size |= 1
			}
			b.data = binary.AppendUvarint(b.data, size)
			b.kept.count(f)
			by = f.By
		}
		b.data = slices.Clip(b.data)
		q.insert(b)
	}
	q.shrink(limit)
}

// merge combines adjacent elements that refer to the same log entry, and adds up their sizes.
func merge(freed []mvcc.Freed) []mvcc.Freed {
	out := freed[:0]
	for _, f := range freed {
		if n := len(out); n > 0 && out[n-1].Position == f.Position && out[n-1].By == f.By {
			out[n-1].Size += f.Size
			continue
		}
		out = append(out, f)
	}
	return out
}

func (q *scrubQueue) insert(b block) {
	at, _ := slices.BinarySearchFunc(q.blocks, b.first, func(b block, by int64) int { return cmp.Compare(b.first, by) })
	q.blocks = slices.Insert(q.blocks, at, b)
	q.bytes += len(b.data)
	q.inMemory.add(b.kept)
}

// shrink evicts the most recently superseded entries until the queue fits the byte limit. Afterwards, all entries that were superseded
// before the position q.evictedFrom are still in memory.
//
// The oldest entries stay, even if they exceed the limit. One deletion can supersede any number of entries, and they are evicted
// together. Without them the scrubber would never get past that position.
func (q *scrubQueue) shrink(limit int) {
	for q.bytes > limit && !q.onlyOldest() {
		q.evictedFrom = q.blocks[len(q.blocks)-1].first
		for _, b := range q.removeBlocks() {
			if b.last < q.evictedFrom {
				q.insert(b)
			} else if b.first < q.evictedFrom {
				q.add(b.entries(), math.MaxInt)
			} else {
				q.evicted.add(b.kept)
			}
		}
	}
}

// onlyOldest reports whether all blocks begin at the same position.
func (q *scrubQueue) onlyOldest() bool {
	return len(q.blocks) == 0 || q.blocks[0].first == q.blocks[len(q.blocks)-1].first
}

func (q *scrubQueue) removeBlocks() []block {
	all := q.blocks
	q.blocks, q.bytes, q.inMemory = nil, 0, Kept{}
	return all
}

func (b *block) entries() []mvcc.Freed {
	out, by, data := make([]mvcc.Freed, 0, b.kept.Entries), b.first, b.data
	for range b.kept.Entries {
		d, n := binary.Uvarint(data)
		back, m := binary.Uvarint(data[n:])
		size, k := binary.Uvarint(data[n+m:])
		data = data[n+m+k:]
		by += int64(d)
		out = append(out, mvcc.Freed{Position: by - int64(back), By: by, Size: int64(size >> 1), Keyless: size&1 != 0})
	}
	return out
}

// popDue removes the entries superseded at or below bound, and returns their positions.
func (q *scrubQueue) popDue(bound int64) (positions []int64) {
	for _, b := range q.removeBlocks() {
		switch {
		case b.first > bound:
			q.insert(b)
		case b.last <= bound:
			positions = append(positions, mvcc.Positions(b.entries())...)
		default:
			freed := b.entries()
			n, _ := slices.BinarySearchFunc(freed, bound+1, func(f mvcc.Freed, by int64) int { return cmp.Compare(f.By, by) })
			positions = append(positions, mvcc.Positions(freed[:n])...)
			q.add(freed[n:], math.MaxInt)
		}
	}
	return positions
}

// due reports whether an entry in memory was superseded at or below bound.
func (q *scrubQueue) due(bound int64) bool { return len(q.blocks) > 0 && q.blocks[0].first <= bound }

// evictedDue reports whether an evicted entry was superseded at or below bound.
func (q *scrubQueue) evictedDue(bound int64) bool {
	return q.evictedFrom != 0 && q.evictedFrom <= bound
}

// all returns the totals of the queue, including evicted entries.
func (q *scrubQueue) all() Kept {
	k := q.inMemory
	k.add(q.evicted)
	return k
}

// quarter returns a log position. The entries superseded at or below that position make up roughly a quarter of the queue.
// The result is 0 for an empty queue. If less than a quarter of the queue is in memory, the result is q.evictedFrom, which
// makes Prune search the log for the evicted entries.
func (q *scrubQueue) quarter() int64 {
	left := q.all().weight() / 4
	for i := range q.blocks {
		b := &q.blocks[i]
		if n := b.kept.weight(); left >= n {
			left -= n
			continue
		}
		for _, f := range b.entries() {
			if left -= f.Size + entryWeight; left < 0 {
				return f.By
			}
		}
	}
	return q.evictedFrom
}

// Kept holds totals of retained entries. A retained entry was freed by a compaction, and this server will scrub it later.
type Kept struct {
	Entries int64
	// Bytes is the size of the keys and values, and of the large entries among the Others.
	Bytes int64
	// Others is the number of entries that do not change a key.
	Others int64
}

// entryWeight is the assumed overhead of an entry in bytes. scrubQueue.quarter uses it to estimate the size of the entries.
const entryWeight = 96

func (k *Kept) count(f mvcc.Freed) {
	k.Entries++
	k.Bytes += f.Size
	if f.Keyless {
		k.Others++
	}
}

func (k *Kept) add(other Kept) {
	k.Entries += other.Entries
	k.Bytes += other.Bytes
	k.Others += other.Others
}

func (k Kept) weight() int64 { return k.Bytes + entryWeight*k.Entries }

package sqllog

import (
	"cmp"
	"context"
	"encoding/binary"
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/keelson-io/keelson/internal/base/walltime"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// Retention
//
// With Options.Retain, entries freed by a compaction stay in the log for a while, so that Store.Changes and Store.Rewound can read
// them. Only the scrub (their deletion from the log) is delayed. The index is pruned as usual, so reads, HashKV, snapshots and the
// index's memory are not affected.
//
// Freed entries wait in the scrubQueue. Retention is a hold (holds.go): it turns the period into a limit in the log.
// If no other hold has a lower limit, that position is the bound. Prune then scrubs the entries that were superseded at or below the
// bound (mvcc.Freed.By). These entries are called "due".
//
// An entry's age counts from when it was superseded, not from when it was written. So a value that is overwritten by mistake is
// retained, even if it was written years ago. A scrub removes the entries that a compaction at the bound would free. Above the bound
// the log is complete.
//
// An older version of a key is due no later than a newer version or a tombstone. Due entries are removed in ascending order.
// So a version never outlives the tombstone after it, and a deleted key never comes back.
//
// Writes have priority over retention. While Options.Pressed returns true, the oldest quarter of the queue is due. Evicted
// entries count as part of the queue. During a NOSPACE alarm one Prune scrubs quarter after quarter until Options.Pressed
// returns false, so "compact, defragment, disarm" frees enough space. The alarm alone makes nothing due.
//
// Leases, renewals, compactions and barriers are retained too, although Store.Changes never shows them. Store.Extent uses the
// highest scrubbed position to tell where the complete history starts. Scrubbing these entries early would raise that position,
// and so shorten the reported history. Also, Store.load uses the compactions to drop superseded entries as it reads.
// Store.Rewound uses the lease revocations to find ended leases.
//
// On a shared log only one server (the keeper) scrubs, so that server's setting applies. With Raft, each member scrubs its own log by
// its own setting. So give all servers the same Options.Retain.

const (
	initialStamps = 64  // how many batch times loadTimes reads first, at evenly spaced positions
	maxStamps     = 512 // how many batch times loadTimes reads at most
	clockSteps    = 24  // the gap between two batch times counts as at most period/clockSteps
	samplesKept   = 64  // approximate number of samples per retention period
)

// retentionHold keeps superseded entries in the log for Options.Retain.
func retentionHold(s *Store) hold {
	r := &retention{period: s.opts.Retain}
	return hold{
		name: "retention",
		open: func(ctx context.Context) error {
			if err := r.loadTimes(ctx, s); err != nil {
				return fmt.Errorf("times of batches: %w", err)
			}
			r.record(s.Index().End.Position)
			return nil
		},
		limit: func() int64 {
			r.record(s.Index().End.Position)
			return r.bound()
		},
		warning: "the database is close to its quota or fills its disk; less history is kept than --history-retention asks for",
	}
}

// retention maps times to log positions. It needs no lock, because the scrubber makes one call at a time.
//
// The bound is where the log ended one retention period ago, by this process's monotonic clock. Entries written before the process
// started are dated by the times in their batches. A clock that jumps, or differs between servers, must not end the retention early.
// So a stretch of time counts once, however often a clock passes it. And the gap between two batch times counts as at most
// 1/24 of the period. A long pause in the writes thus counts as shorter than it was, and entries are then retained for longer.
// A clock that begins each boot in 1970 shows the uptime. On a single server, those uptimes add up.
type retention struct {
	period  time.Duration
	samples []sample // ascending
	alone   bool     // one machine dates all batches
}

// sample records that the log had reached a position by a certain time on the local clock. That time may predate this process.
type sample struct {
	position int64
	at       time.Time
}

// record adds a sample for the current end of the log. It does nothing if the last sample is recent, or if the log has not grown since.
func (r *retention) record(position int64) {
	now := time.Now()
	if n := len(r.samples); n > 0 && (r.samples[n-1].position >= position || now.Sub(r.samples[n-1].at) < r.period/samplesKept) {
		return
	}
	r.samples = append(r.samples, sample{position, now})
}

// bound returns the highest log position that is known to be at least one retention period old, or 0 if there is none. It drops the
// samples before that position.
func (r *retention) bound() int64 {
	now, n := time.Now(), 0
	for n < len(r.samples) && now.Sub(r.samples[n].at) >= r.period {
		n++
	}
	if n == 0 {
		return 0
	}
	r.samples = slices.Clone(r.samples[n-1:])
	return r.samples[0].position
}

// stamp pairs a log position with a batch time, in Unix milliseconds. All entries up to the position were written by that time.
type stamp struct{ position, at int64 }

// begin builds the first samples from stamps, which must be sorted by position. It treats the last stamp as written just now, and
// derives the age of the others from the gaps between their times.
func (r *retention) begin(stamps []stamp) {
	now, step := time.Now(), int64(r.period/clockSteps/time.Millisecond)
	samples := make([]sample, 0, len(stamps))
	highest, high := make([]int64, len(stamps)), int64(0)
	for i, s := range stamps {
		high = max(high, s.at)
		highest[i] = high
	}
	// Each of the three counts proves an age. The first is stopped by a time that is too early, and the second by one that is too late.
	var byLowest, byHighest, byUptime int64
	lowest := int64(math.MaxInt64)
	for i, s := range slices.Backward(stamps) {
		if i+1 < len(stamps) {
			byLowest += min(max(lowest-s.at, 0), step)
			byHighest += min(highest[i+1]-highest[i], step)
			byUptime += min(r.uptimeBetween(s.at, stamps[i+1].at), step)
		}
		lowest = min(lowest, s.at)
		age := time.Duration(max(byLowest, byHighest, byUptime)) * time.Millisecond
		samples = append(samples, sample{s.position, now.Add(-age)})
	}
	slices.Reverse(samples)
	r.samples = samples
}

// uptimeBetween returns the time that has passed between two readings of a clock that was never set, or 0 for other clocks.
func (r *retention) uptimeBetween(first, second int64) int64 {
	switch {
	case !r.alone || !walltime.Unset(first) || !walltime.Unset(second):
		return 0
	case second < first: // the machine has booted
		return second
	}
	return second - first
}

// RevisionAged returns a revision that the log proves to be at least so old, or 0. Downtime and jumps of the clock count for little.
func (s *Store) RevisionAged(ctx context.Context, age time.Duration) (int64, error) {
	r := retention{period: age}
	if err := r.loadTimes(ctx, s); err != nil {
		return 0, s.readFailed(ctx, err)
	}
	return s.revisionUpTo(ctx, r.bound())
}

// loadTimes estimates the age of the log's entries from a sample of the times stored in its batches. It first reads the times at evenly
// spaced positions. It then reads more times wherever two neighboring times are far apart.
func (r *retention) loadTimes(ctx context.Context, s *Store) error {
	bounds, err := s.log.ReadIndex(ctx)
	if err != nil {
		return err
	}
	from, end := bounds.Scrubbed, bounds.End.Position
	if end == 0 {
		return nil
	}
	t := timeSampler{s: s, ctx: ctx, step: int64(r.period / clockSteps / time.Millisecond), left: maxStamps}
	for i := range int64(initialStamps) {
		p := from + (end-1-from)*i/(initialStamps-1)
		if n := len(t.stamps); p < 0 || n > 0 && t.stamps[n-1].position == p {
			continue
		}
		if err := t.ask(p); err != nil {
			return err
		}
	}
	for i := len(t.stamps) - 1; i > 0; i-- { // t.refine only appends to t.stamps, so the initial stamps keep their indexes
		if err := t.refine(t.stamps[i-1], t.stamps[i]); err != nil {
			return err
		}
	}
	slices.SortFunc(t.stamps, func(a, b stamp) int { return cmp.Compare(a.position, b.position) })
	r.alone = s.opts.Peers == nil && len(s.Index().Members()) <= 1
	r.begin(t.stamps)
	return nil
}

type timeSampler struct {
	s      *Store
	ctx    context.Context
	step   int64
	left   int
	stamps []stamp
}

// ask reads the time of the first batch that ends after a position. It appends the position and that time to r.stamps.
func (r *timeSampler) ask(position int64) error {
	r.left--
	at, err := r.s.writtenAfter(r.ctx, position)
	if err == nil && at != 0 {
		r.stamps = append(r.stamps, stamp{position, at})
	}
	return err
}

func (r *timeSampler) refine(a, b stamp) error {
	mid := a.position + (b.position-a.position)/2
	closeEnough := a.at-walltime.Slack <= b.at && b.at-a.at <= r.step // the clock has neither gone back nor jumped ahead
	if r.left <= 0 || mid == a.position || closeEnough {
		return nil
	}
	n := len(r.stamps)
	if err := r.ask(mid); err != nil || len(r.stamps) == n {
		return err
	}
	m := r.stamps[n]
	if err := r.refine(m, b); err != nil {
		return err
	}
	return r.refine(a, m)
}

// defaultQueueBytes limits the memory of the scrub queue. It is enough for about six million entries.
const defaultQueueBytes = 32 << 20

// blockEntries is the maximum number of entries in a block.
const blockEntries = 64 << 10

// scrubQueue holds freed entries until it is time to delete them from the log. The zero value is empty.
//
// The queue takes a few bytes per entry, up to maxQueueBytes. A full queue evicts the most recently superseded entries, and keeps
// only their totals. It never evicts the oldest. When the evicted entries are due, Prune reads the log to find them again
// (scrubber.go). A server also reads the log to fill its queue when it restarts or takes over the scrubbing.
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

package sqllog

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/keelson-io/keelson/internal/base/walltime"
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

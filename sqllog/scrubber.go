package sqllog

import (
	"context"
	"math"
	"sync/atomic"

	"github.com/keelson-io/keelson/internal/base/reminder"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// scrubber removes superseded entries from a store's index, and later from its log. It has no goroutine: Store.Prune drives it.
//
// See prune.go for its steps, holds.go for what holds it back, and survey.go for how it knows of all superseded entries.
type scrubber struct {
	store   *Store
	holds   holds
	readers runningReads // counts the running reads, for the hold "readers"

	busy    chan struct{} // a lock: holds one element while Prune runs; Due and Snapshot take it too
	backlog backlog       // guarded by busy
	freeing int64         // the compact revision up to which Prune removes old versions from the index; guarded by busy

	kept atomic.Pointer[Kept] // the totals of the queue at the end of the last Prune
	// dropped counts the reloads that discarded superseded entries. Prune must find such entries in the log again.
	dropped atomic.Uint64
	warned  reminder.Reminder // on a small disk a hold is overruled every second
}

// newScrubber returns the scrubber of a store that is about to load its log. The load must pass the superseded entries that it finds to
// scrubber.found. Then the store must call scrubber.open.
func newScrubber(s *Store) *scrubber {
	sc := &scrubber{store: s, busy: make(chan struct{}, 1), backlog: backlog{epoch: s.epoch()}}
	sc.holds = sc.newHolds()
	return sc
}

// found queues superseded entries that the first load has left out of the index.
func (sc *scrubber) found(freed []mvcc.Freed) {
	sc.backlog.queue.add(freed, sc.store.opts.maxQueueBytes)
}

// open is called when the store has its first index.
func (sc *scrubber) open(ctx context.Context) error {
	if err := sc.holds.open(ctx); err != nil {
		return err
	}
	// The load has found every superseded entry, so the backlog of entries to delete is complete. But if the
	// log's epoch changed during the load, a failover may have brought deleted entries back. The backlog is then marked incomplete.
	sc.backlog.complete = sc.store.epoch() == sc.backlog.epoch
	return nil
}

// lock waits for a running Prune, and keeps others from starting until unlock is called.
func (sc *scrubber) lock(ctx context.Context) error {
	select {
	case sc.busy <- struct{}{}:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

func (sc *scrubber) unlock() { <-sc.busy }

// bound returns a log position. Entries superseded at or below it may be scrubbed now. If the log is too
// large, the bound may pass the limits of some holds. These holds are the second result.
func (sc *scrubber) bound(ctx context.Context) (bound int64, overruled holds) {
	if !sc.holds.limited() {
		return math.MaxInt64, nil
	}
	pressed := sc.store.opts.Pressed
	bound, quarter, overruled := sc.holds.limits(sc.backlog.queue.quarter())
	// If the log is too large, scrub the oldest quarter of the queue. Options.Pressed checks the size. It may be slow, so call it last.
	if quarter > bound && pressed != nil && pressed(ctx, sc.needed) {
		return quarter, overruled
	}
	return bound, nil
}

// needed returns how much data the log must keep: the number of indexed or retained entries, and their size in bytes.
func (sc *scrubber) needed() (entries, bytes int64) {
	entries, bytes = sc.store.Index().Versions()
	k := sc.backlog.queue.all()
	return entries + k.Entries, bytes + k.Bytes
}

// due reports whether the next Prune would scrub entries that a limit has held back. It returns false while the scrubber is locked.
func (sc *scrubber) due(ctx context.Context) bool {
	if !sc.holds.limited() {
		return false
	}
	select {
	case sc.busy <- struct{}{}:
		defer sc.unlock()
	default:
		return false
	}
	bound, _ := sc.bound(ctx)
	return sc.backlog.queue.due(bound) || sc.backlog.queue.evictedDue(bound)
}

// Due reports whether the next Prune would scrub retained entries. Call Due periodically.
func (s *Store) Due(ctx context.Context) bool { return s.scrubber.due(ctx) }

// RetentionStats returns the totals of the retained entries at the end of the last Prune.
func (s *Store) RetentionStats() Kept {
	if k := s.scrubber.kept.Load(); k != nil {
		return *k
	}
	return Kept{}
}

package sqllog

import (
	"context"
	"fmt"
	"math"
	"slices"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/logging"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// scrubber removes superseded entries from a store's index, and later from its log. It has no goroutine: Store.Prune drives it.
//
// See holds.go for what holds it back.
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
	warned  logging.Reminder // on a small disk a hold is overruled every second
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

// Prune works in small steps, so that commits do not wait long. These constants limit one step.
const (
	prunedKeys     = 512    // keys pruned from the index between two commits
	prunedAtOnce   = 20_000 // versions pruned between two commits; a key with more versions is still pruned in one step
	visitedKeys    = 20_000 // keys examined on one snapshot of the index, outside the commit loop
	scrubbedAtOnce = 512    // positions removed from the log in one transaction
)

// Prune frees the entries that compactions have made unreachable, and returns how many it removed from the log. Prune works
// on a small part at a time, and calls pause() between the parts. Only one Prune runs at a time. The steps are:
//
//  1. hashCompactions hashes the new compactions, while their entries still exist.
//  2. survey rebuilds the backlog (the list of entries to scrub) from the log, if the backlog may be incomplete.
//  3. pruneIndex moves superseded entries from the index to the backlog. An entry is "due" for deletion when no hold, such as
//     retention, keeps it any longer (holds.go).
//  4. holds.wait waits until no read and no other server needs the due entries.
//  5. scrub deletes the due entries from the log. It deletes in ascending order, so that a key's old versions are
//     gone before its tombstone is.
//
// The next Prune finds any unfinished work, even after a crash. On a shared log only one server, the keeper, scrubs. The other servers
// prune their index and keep no backlog. So a server that becomes the keeper must rebuild the backlog (step 2).
func (s *Store) Prune(ctx context.Context, pause func(context.Context) error) (int, error) {
	return s.scrubber.prune(ctx, pause)
}

func (sc *scrubber) prune(ctx context.Context, pause func(context.Context) error) (int, error) {
	if err := sc.lock(ctx); err != nil {
		return 0, err
	}
	defer func() {
		kept := sc.backlog.queue.all()
		sc.kept.Store(&kept)
		sc.unlock()
	}()
	if err := sc.store.divergedErr(); err != nil {
		return 0, err
	}
	ix := sc.store.Index()
	// With relaxed writes, a crash can undo a compaction. It must be durable before the entries that it frees are deleted.
	if ix.Compact > sc.store.Durability().Index.Compact {
		if err := sc.store.awaitDurable(ctx, ix); err != nil {
			return 0, err
		}
	}
	if err := sc.store.hashCompactions(ctx, ix, pause); err != nil {
		return 0, err
	}
	sc.freeing = ix.Compact // later compactions are not hashed yet, so they are left to the next Prune
	if sc.store.opts.Peers != nil && !sc.store.opts.Peers.Keeper() {
		// Another server scrubs the log, so prune only the index and drop the backlog. Mark the backlog incomplete before pruning.
		// Doing so afterwards would be unsafe: the commit loop may still prune entries after this call is cancelled.
		sc.backlog.complete = false
		err := sc.pruneIndex(ctx, pause, func([]mvcc.Freed) {})
		if err == nil {
			sc.backlog.positions, sc.backlog.fresh, sc.backlog.queue = nil, nil, scrubQueue{}
			sc.holds.limits(0) // retention notes the time when it is asked, and this server may become the keeper
		}
		return 0, err
	}
	return sc.pruneDue(ctx, pause)
}

// pruneDue runs steps 2 to 5 of Prune until no entry is due.
func (sc *scrubber) pruneDue(ctx context.Context, pause func(context.Context) error) (int, error) {
	bound, overruled := sc.bound(ctx)
	for total := 0; ; {
		removed, err := sc.pruneOnce(ctx, pause, bound)
		total += removed
		// An incomplete backlog means that some of the entries to delete did not fit in memory. Run another round to find them, as long
		// as each round makes progress.
		if err == nil && removed > 0 && !sc.backlog.complete {
			continue
		}
		// Writes are refused during the alarm, so do not leave the next quarter to the next Prune.
		if err == nil && sc.store.Index().Alarmed(int32(pb.AlarmType_NOSPACE)) {
			if next, passed := sc.bound(ctx); len(passed) > 0 && next > bound {
				bound, overruled = next, passed
				continue
			}
		}
		if total > 0 {
			kept := sc.backlog.queue.all()
			for _, h := range overruled {
				if sc.warned.Due(h.warning) {
					sc.store.opts.Logger.Warn(h.warning, "removed", total, "kept", kept.Entries, "kept_bytes", kept.Bytes)
				}
			}
		}
		return total, err
	}
}

// pruneOnce runs steps 2 to 5 of Prune. Step 5 scrubs the entries that were superseded at or below the position bound. If some of those
// entries did not fit in memory, pruneOnce marks the backlog incomplete.
func (sc *scrubber) pruneOnce(ctx context.Context, pause func(context.Context) error, bound int64) (int, error) {
	if sc.backlog.queue.evictedDue(bound) {
		sc.backlog.complete = false
	}
	// Build the backlog, and build it again if the log was reloaded meanwhile. After a reload the backlog may lack older entries that
	// must be scrubbed first. If a tombstone were scrubbed without them, the next load would bring its key back.
	for once := true; once || sc.backlog.dropped != sc.dropped.Load(); once = false {
		if err := sc.survey(ctx, pause); err != nil {
			return 0, err
		}
		if err := sc.pruneIndex(ctx, pause, sc.backlog.add); err != nil {
			return 0, err
		}
	}
	sc.backlog.enqueueFresh(sc.store.opts.maxQueueBytes)
	sc.backlog.positions = append(sc.backlog.positions, sc.backlog.queue.popDue(bound)...)
	if err := sc.holds.wait(ctx, sc.store.opts.Logger); err != nil {
		return 0, err
	}
	// Scrub even if the wait timed out. A read that is still running may find its values gone, and then retries or fails.
	removed, err := sc.scrub(ctx, pause)
	if sc.backlog.queue.evictedDue(bound) {
		sc.backlog.complete = false
	}
	return removed, err
}

// pruneIndex removes the freed entries from the index and passes them to the callback, which runs in the commit loop.
func (sc *scrubber) pruneIndex(ctx context.Context, pause func(context.Context) error, fn func([]mvcc.Freed)) error {
	rev := sc.freeing
	for from, more := "", rev > 0; more; {
		keys, next := sc.store.Index().Prunable(from, rev, visitedKeys)
		for len(keys) > 0 {
			chunk := prunedTogether(sc.store.Index(), keys)
			keys = keys[len(chunk):]
			err := sc.store.edit(ctx, edit{fn: func(b *mvcc.Builder) {
				start := time.Now()
				defer func() { sc.store.notify(Update{Kind: Pruned, Took: time.Since(start)}) }()
				freed := b.Prune(chunk, rev)
				for _, f := range freed {
					sc.store.cache.drop(f.Position)
				}
				fn(freed)
			}})
			if err == nil {
				// Limit the memory of backlog.fresh. No lock is needed: the edit has finished, so the commit loop is not using the backlog.
				if len(sc.backlog.fresh) > freshEntries {
					sc.backlog.enqueueFresh(sc.store.opts.maxQueueBytes)
				}
				err = pause(ctx)
			}
			if err != nil {
				return err
			}
		}
		from, more = next, next != ""
	}
	if sc.store.Index().Garbage() == 0 {
		return nil
	}
	return sc.store.edit(ctx, edit{fn: func(b *mvcc.Builder) {
		if sc.store.Index().Raised() > rev { // the garbage has the marker before that raise, which the due hashes would need
			sc.store.hashes.dropDue()
		}
		fn(b.TakeGarbage())
	}})
}

// prunedTogether returns the keys to prune in the next step: as many of the first keys as the limits of one step allow.
func prunedTogether(ix *mvcc.Index, keys []string) []string {
	versions := 0
	for i, key := range keys {
		versions += ix.VersionsOf(key)
		if i == prunedKeys || i > 0 && versions > prunedAtOnce {
			return keys[:i]
		}
	}
	return keys
}

// scrub deletes the entries at backlog.positions from the log, in ascending order.
func (sc *scrubber) scrub(ctx context.Context, pause func(context.Context) error) (removed int, err error) {
	all := sc.backlog.positions
	slices.Sort(all)
	all = slices.Compact(all)
	// Stop before the last entry of the durable index: it marks the end of the log and must stay. Later entries cannot be freed yet.
	last, _ := slices.BinarySearch(all, sc.store.Durability().Index.End.Position)
	for removed < last {
		chunk := all[removed:min(removed+sc.store.opts.Machine.Size(scrubbedAtOnce), last)]
		// refresh fails if the log has lost or replaced entries. The scrub must then stop, because live entries
		// may now be at these positions.
		if err = sc.store.refresh(ctx); err != nil {
			break
		}
		if err = sc.remove(ctx, chunk); err != nil {
			break
		}
		removed += len(chunk)
		if err = pause(ctx); err != nil {
			break
		}
	}
	sc.backlog.positions = slices.Clone(all[removed:])
	return removed, err
}

// remove deletes entries from the log. If other servers write the log too, a failover can bring back entries that were deleted earlier.
// So remove fails and deletes nothing if the log's epoch has changed since the backlog was built.
func (sc *scrubber) remove(ctx context.Context, positions []int64) error {
	if sc.store.followed == nil {
		return sc.store.log.Scrub(ctx, positions)
	}
	return sc.store.followed.ScrubIn(ctx, sc.backlog.epoch, positions)
}

// Surveys
//
// Suppose that a key is put at positions 1 and 2, and deleted at 3. If 2 and 3 are scrubbed (deleted from the log) but 1 is not, the
// next load brings the key back. Leases have the same risk. Scrubbing in ascending order prevents this, but only if the backlog (the
// list of entries to scrub) has every superseded entry. One server, the keeper, does the scrubbing. Its backlog may be incomplete in two
// cases: another server was the keeper before, or a failover to an asynchronous standby brought scrubbed entries back. The keeper then
// surveys the log: it reads the log again to rebuild the backlog.
//
// Two keepers at once do no harm. Each keeper's backlog is complete, so it includes every entry that the other keeper scrubs.

// backlog holds the entries that this server has to scrub.
type backlog struct {
	positions []int64      // entries to scrub now, unsorted
	queue     scrubQueue   // entries that wait for the end of their retention period
	fresh     []mvcc.Freed // entries just pruned from the index, and not yet queued

	// While complete is set, every superseded entry is in the backlog or in the store's index, provided that epoch and dropped are current.
	// The exception is entries that the queue has evicted to save memory (scrubQueue.evictedFrom). They are scrubbed after all others.
	// Only a survey and Open set the flag. Code that prunes the index without adding to the backlog must clear the flag first.
	complete bool
	// epoch is the log's epoch when the backlog was built. The epoch rises when the database may have lost commits. The driver scrubs only
	// if the epoch is still this one. So a scrub succeeds only if all earlier scrubs are still in effect.
	epoch uint64
	// dropped is a copy of scrubber.dropped, taken before the last survey. A reload discards superseded entries, because they may not fit
	// in memory. It increments that counter before the store uses the new index. So Prune compares the two counts after it has pruned the
	// index, and scrubs only if they are equal.
	dropped uint64
}

// freshEntries is the approximate limit of backlog.fresh.
const freshEntries = 1 << 20

// add records entries that were just pruned from the index. It runs in the commit loop.
func (b *backlog) add(freed []mvcc.Freed) { b.fresh = append(b.fresh, freed...) }

// enqueueFresh moves b.fresh to the queue. Entries pass through the queue even without retention, because the queue makes
// sure that older versions are scrubbed first. If the queue has evicted an old version of a key from memory, it also holds
// back the key's newer versions.
func (b *backlog) enqueueFresh(limit int) {
	b.queue.add(b.fresh, limit)
	b.fresh = nil
}

// backlogComplete reports whether this server knows of every superseded entry in the log.
func (sc *scrubber) backlogComplete() bool {
	if !sc.backlog.complete {
		return false
	}
	noFailover := sc.backlog.epoch == sc.store.epoch()
	noReload := sc.backlog.dropped == sc.dropped.Load()
	return noFailover && noReload
}

// survey rebuilds an incomplete backlog. It loads the log into a second, temporary index.
func (sc *scrubber) survey(ctx context.Context, pause func(context.Context) error) error {
	if sc.backlogComplete() {
		return nil
	}
	sc.backlog.complete = false
	// Prune the index first. Otherwise an entry could be queued twice: from the log and from the index.
	if err := sc.pruneIndex(ctx, pause, func([]mvcc.Freed) {}); err != nil {
		return err
	}
	// Wait for the edits of an earlier, cancelled Prune. Those edits remove entries from the index but do not add them to the backlog.
	if err := sc.store.syncLoop(ctx); err != nil {
		return err
	}
	sc.store.hashes.dropDue() // do not compute the pending compaction hashes: this Prune may delete the entries that they need
	old, epoch := sc.store.Index(), sc.store.epoch()
	found := backlog{complete: true, epoch: epoch, dropped: sc.dropped.Load()}
	ix, err := sc.store.loadFreed(ctx, func(freed []mvcc.Freed) { found.queue.add(freed, sc.store.opts.maxQueueBytes) })
	if err != nil {
		return fmt.Errorf("survey the log: %w", err)
	}
	if err := sc.store.checkContinues(old, ix); err != nil {
		return err
	}
	// Make the store's index catch up with the temporary index. Otherwise requests could still need an entry that is about to be scrubbed.
	if err := sc.store.edit(ctx, edit{upTo: ix.End.Position}); err != nil {
		return err
	}
	if sc.store.epoch() != epoch {
		return fmt.Errorf("survey the log: %w meanwhile", drivers.ErrEpoch)
	}
	sc.backlog = found
	sc.store.opts.Logger.Info("searched the log for superseded entries", "entries", found.queue.all().Entries)
	return nil
}

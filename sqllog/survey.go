package sqllog

import (
	"context"
	"fmt"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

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

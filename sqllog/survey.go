package sqllog

import (
	"context"
	"fmt"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// Surveys
//
// Suppose that a key is put at positions 1 and 2, and deleted at 3. If 2 and 3 are scrubbed but 1 is not, the next load brings the
// key back. Leases have the same risk. Scrubbing in ascending order prevents this, but only if the backlog has every superseded entry.
// The backlog may be incomplete if another server was the keeper before, or if a failover to an asynchronous standby brought scrubbed
// entries back. In both cases the keeper surveys the log: it reads the log again to rebuild the backlog.
//
//	S1  While backlog.complete is set, the backlog and the served index together have every superseded entry (as of backlog.epoch).
//	    The exception is evicted entries, which are due later than all others (scrubQueue.evictedFrom). Only a survey and Open set
//	    the flag. Code that prunes the index without adding to the backlog must clear the flag first.
//	S2  The driver scrubs only if the log is still in backlog.epoch. So a scrub succeeds only if no earlier scrub was lost.
//	S3  A reload discards superseded entries, because they may not fit in memory. The reload increments Store.dropped before the
//	    new index is served. backlog.dropped is that count from before the last survey. S1 holds only while the two counts are equal.
//	    So Prune compares them after pruning the index, and scrubs only if they are equal.
//
// Two keepers at once do no harm. Each keeper's backlog is complete, so it includes every entry that the other keeper scrubs.

// backlog holds the entries that this server has to scrub.
type backlog struct {
	positions []int64      // due entries, unsorted
	queue     scrubQueue   // entries not yet found to be due
	fresh     []mvcc.Freed // entries just pruned from the index, and not yet queued
	complete  bool         // rule S1
	epoch     uint64       // the log's epoch when the backlog was built
	dropped   uint64       // rule S3
}

// freshEntries is the approximate limit of backlog.fresh.
const freshEntries = 1 << 20

// add records entries that were just pruned from the index. It runs in the commit loop.
func (b *backlog) add(freed []mvcc.Freed) { b.fresh = append(b.fresh, freed...) }

// enqueueFresh moves b.fresh to the queue. Entries pass through the queue even without retention, because the queue keeps scrubs in
// order. After evicting an old version of a key, the queue holds back the newer versions too.
func (b *backlog) enqueueFresh(limit int) {
	b.queue.add(b.fresh, limit)
	b.fresh = nil
}

// backlogComplete reports whether this server knows of every superseded entry in the log (rules S1 and S3).
func (s *Store) backlogComplete() bool {
	return s.backlog.complete && s.backlog.epoch == s.epoch() && s.backlog.dropped == s.dropped.Load()
}

// epoch returns a counter that rises when the database may have lost commits. It returns 0 if the log has no such counter.
func (s *Store) epoch() uint64 {
	if s.followed == nil {
		return 0
	}
	return s.followed.Epoch()
}

// survey rebuilds an incomplete backlog. It loads the log into a second, temporary index.
func (s *Store) survey(ctx context.Context, pause func(context.Context) error) error {
	if s.backlogComplete() {
		return nil
	}
	s.backlog.complete = false
	// Prune the index first. Otherwise an entry could be queued twice: from the log and from the index.
	if err := s.pruneIndex(ctx, pause, func([]mvcc.Freed) {}); err != nil {
		return err
	}
	// Wait for the edits of an earlier, cancelled Prune. Those edits remove entries from the index but do not add them to the backlog.
	if err := s.syncLoop(ctx); err != nil {
		return err
	}
	s.hashes.dropDue() // this Prune may now scrub entries that the pending hashes need
	old, epoch := s.index.Load(), s.epoch()
	found := backlog{complete: true, epoch: epoch, dropped: s.dropped.Load()}
	ix, err := s.loadFreed(ctx, func(freed []mvcc.Freed) { found.queue.add(freed, s.opts.maxQueueBytes) })
	if err != nil {
		return fmt.Errorf("survey the log: %w", err)
	}
	if err := s.checkContinues(old, ix); err != nil {
		return err
	}
	// The served index must catch up first, or it could still need an entry that is about to be scrubbed.
	if err := s.edit(ctx, edit{upTo: ix.End.Position}); err != nil {
		return err
	}
	if now := s.epoch(); now != epoch {
		return fmt.Errorf("survey the log: %w meanwhile", drivers.ErrEpoch)
	}
	s.backlog = found
	s.opts.Logger.Info("searched the log for superseded entries", "entries", found.queue.all().Entries)
	return nil
}

package sqllog

import (
	"context"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/sqllog/mvcc"
)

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

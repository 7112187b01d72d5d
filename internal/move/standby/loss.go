package standby

import (
	"context"
	"errors"
	"fmt"
	"math"
	"sync"

	"github.com/keelson-io/keelson/internal/lineage/headroom"
	"github.com/keelson-io/keelson/internal/protocol/standbypb"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// acceptLoss takes over from a source that is lost, with the last copy that was finished. A copy that was still loading could lack keys.
// The caller holds s.cutting.
func (s *Standby) acceptLoss(ctx context.Context, ix *mvcc.Index) (*standbypb.CutoverResponse, error) {
	record := ix.Standby()
	if err := s.mayAcceptLoss(ctx, ix); err != nil {
		return nil, refused(err)
	}
	seen := s.highestSeen(ctx)
	if record.Phase == mvcc.Copying {
		if err := s.returnToWhole(ctx, record, seen); err != nil {
			return nil, err
		}
		record = s.record()
	}
	// Clients have seen revisions of the source that the copy lacks. If the owner used those again for other writes, a client's cache would
	// stay wrong unnoticed. So the revision is raised above them, and all clients list again.
	kept := s.store.Index().Rev
	raise := headroom.First(headroom.Restored, max(kept, seen), s.opts.Machine.Now()) - kept
	// The fence needs an attempt of its own. A server with an older record may still lift those of the earlier attempts.
	owner := mvcc.Standby{Phase: mvcc.Owner, ID: record.ID, Attempt: min(record.Attempt, math.MaxUint16-1) + 1, Source: record.Source, Unfenced: true}
	if err := s.commit(ctx, &mvcc.Mirror{Expect: record, Raise: raise, Next: &owner}); err != nil {
		return nil, err
	}
	now := s.store.Index()
	s.opts.Logger.Warn("this store has taken over without its source", "copied_revision", wholeRevision(ix), "revision", now.Compact)
	return &standbypb.CutoverResponse{Revision: now.Compact, Leases: int64(len(now.Metadata().Leases))}, nil
}

// mayAcceptLoss returns why acceptLoss is refused, or nil. It changes nothing.
func (s *Standby) mayAcceptLoss(ctx context.Context, ix *mvcc.Index) error {
	if wholeRevision(ix) == 0 {
		return errors.New("the standby has no complete copy. Restore a backup of the source instead")
	}
	return s.checkLost(ctx, ix.Standby())
}

// checkLost returns an error if the source is still the better store, or if a third store is. One endpoint that says so is enough.
func (s *Standby) checkLost(ctx context.Context, record mvcc.Standby) error {
	if s.source == nil {
		return nil
	}
	verdicts := make([]error, len(s.source.endpoints))
	var wg sync.WaitGroup
	for i, e := range s.source.endpoints {
		wg.Go(func() {
			if _, verdicts[i] = s.source.greet(ctx, e, record.Source); verdicts[i] != nil {
				return
			}
			ctx, cancel := context.WithTimeout(ctx, checkTimeout)
			defer cancel()
			verdicts[i] = unlessWritable(ctx, e.conn, refuseAlarms(ctx, e.conn, record))
		})
	}
	wg.Wait()
	// A source that still takes writes would become a second owner, unless the new owner can fence it.
	for _, err := range verdicts {
		switch {
		case errors.Is(err, errOtherOwner):
			return fmt.Errorf("%w. %s", err, s.unusablePlan(err))
		case errors.Is(err, errAuth), errors.Is(err, errRelaxed):
			return fmt.Errorf("the source still runs, and cannot be fenced. Stop it first, or fix this: %w", err)
		case err == nil && record.Diverged == "":
			return errors.New("the source responds, so no write needs to be lost. Run keelson cutover without --accept-loss")
		}
	}
	return ctx.Err() // the end of the call does not show that the source is lost
}

// returnToWhole undoes the part of a copy that has been written. It writes the old values as new versions, at revisions that the source
// cannot have reached. It first stops the copy for good, so a crash leaves a store in which only this function goes on.
func (s *Standby) returnToWhole(ctx context.Context, record mvcc.Standby, seen int64) error {
	stopped := record
	stopped.Diverged, stopped.Seen = "keelson cutover --accept-loss has begun, and must be run again", seen
	if err := s.opts.Swap(ctx, record, stopped); err != nil {
		return err
	}
	ix := s.store.Index()
	w := s.newWriter(ix, nil)
	revision := headroom.First(headroom.Restored, max(ix.Rev, seen), s.opts.Machine.Now())
	for key, now := range ix.Scan(mvcc.Everything, ix.Rev) { // a copy deletes keys only when it becomes whole
		if now.Main <= record.Whole {
			continue
		}
		revision++
		c := mvcc.Event{Key: key, Version: mvcc.Version{Main: revision}}
		if old := ix.Get(key, record.Whole); old != nil {
			values, err := s.store.Values(ctx, []int64{old.Position})
			if err != nil {
				return err
			}
			c.Value, c.Create, c.Count, c.Lease = values[0], now.Create, now.Count+1, old.Lease
		}
		if err := w.add(ctx, c); err != nil {
			return err
		}
	}
	return w.flush(ctx)
}

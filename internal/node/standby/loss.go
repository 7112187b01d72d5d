package standby

import (
	"context"
	"errors"
	"math"

	"github.com/keelson-io/keelson/internal/protocol/standbypb"
	"github.com/keelson-io/keelson/internal/storage/headroom"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// acceptLoss makes the store the owner of its last whole copy (ST8). The caller holds s.cutting.
func (s *Standby) acceptLoss(ctx context.Context, ix *mvcc.Index) (*standbypb.CutoverResponse, error) {
	record := ix.Standby()
	switch {
	case wholeRevision(ix) == 0:
		return nil, refused(errors.New("the standby has no whole copy. Restore a backup of the source instead"))
	case s.canFollow(ctx, record):
		return nil, refused(errors.New("the source answers, so no write needs to be lost. Run keelson cutover without --accept-loss"))
	case record.Phase == mvcc.Copying:
		if err := s.returnToWhole(ctx, record); err != nil {
			return nil, err
		}
		record = s.record()
	}
	// The fence needs an attempt of its own. A server with an older record may still lift those of the earlier attempts.
	owner := mvcc.Standby{Phase: mvcc.Owner, ID: record.ID, Attempt: min(record.Attempt, math.MaxUint16-1) + 1, Source: record.Source, Unfenced: true}
	if err := s.commit(ctx, &mvcc.Mirror{Expect: record, Raise: headroom.Revisions, Next: &owner}); err != nil {
		return nil, err
	}
	now := s.store.Index()
	s.opts.Logger.Warn("this store has taken over without its source", "copied_revision", wholeRevision(ix), "revision", now.Compact)
	return &standbypb.CutoverResponse{Revision: now.Compact, Leases: int64(len(now.Metadata().Leases))}, nil
}

// canFollow reports whether any endpoint of the source still works.
func (s *Standby) canFollow(ctx context.Context, record mvcc.Standby) bool {
	if s.source == nil || record.Diverged != "" {
		return false
	}
	l, err := s.source.find(ctx, s.source.endpoints, record.Source)
	if err != nil {
		return false
	}
	ctx, cancel := context.WithTimeout(ctx, checkTimeout)
	defer cancel()
	return !isRefusal(refuseAlarms(ctx, l.conn, record))
}

// returnToWhole undoes the part of a copy that has been written. It writes the old values as new versions, at revisions that the source
// cannot have reached. It first stops the copy for good, so a crash leaves a store in which only this function goes on.
func (s *Standby) returnToWhole(ctx context.Context, record mvcc.Standby) error {
	stopped := record
	stopped.Diverged = "keelson cutover --accept-loss has begun, and must be run again"
	if err := s.swap(ctx, record, stopped); err != nil {
		return err
	}
	ix := s.store.Index()
	w := s.newWriter(ix, nil)
	revision := ix.Rev + headroom.Revisions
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

package sqllog

import (
	"context"
	"errors"
	"fmt"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// snapshotAttempts is how many times Snapshot tries to read the log. An attempt can fail if the log is compacted or replaced meanwhile.
const snapshotAttempts = 5

// Snapshot exports this server's state at one moment during the call, in the form of etcd's database file. It first calls begin(), which
// returns a callback. That callback receives the rows of etcd's key bucket in revision order, and must not keep them. The rest of the
// state, such as leases and users, is in the returned index. If a compaction interferes, Snapshot calls begin() again, and the caller
// must discard the earlier rows.
//
// Reads and writes continue during the call, but the deletion of compacted entries may be delayed. The call takes 16 bytes a key. As in etcd, no
// leader or majority is needed. Snapshot fails with drivers.ErrCorrupt if a version that is not compacted has a damaged value.
func (s *Store) Snapshot(ctx context.Context, begin func() (func(*mvcc.Row) error, error)) (*mvcc.Index, error) {
	if err := s.divergedErr(); err != nil {
		return nil, err
	}
	if s.followed == nil {
		// Block Prune, so that the log is read consistently. This is enough because no other server deletes entries from this log.
		if err := s.scrubber.lock(ctx); err != nil {
			return nil, err
		}
		defer s.scrubber.unlock()
	}
	for range snapshotAttempts {
		row, err := begin()
		if err != nil {
			return nil, err
		}
		state, err := s.dump(ctx, row)
		if err == nil {
			if err := s.awaitDurable(ctx, state); err != nil { // X7 in RELAXED.md
				s.opts.Logger.Warn("the snapshot has writes that are not on the disk yet", "error", err)
			}
		}
		if !errors.Is(err, errLostState) {
			return state, err
		}
	}
	return nil, fmt.Errorf("%w: snapshot: %w", ErrStorage, errLostState)
}

// errLostState means that a snapshot must start again.
var errLostState = errors.New("the log was compacted, or replaced, while it was read")

func (s *Store) dump(ctx context.Context, row func(*mvcc.Row) error) (*mvcc.Index, error) {
	var d *mvcc.Dump
	var ended error
	var seen sighted
	begin := func() error {
		// Take the index only after the scan has started, so that the index covers all entries that the scan returns.
		if d == nil {
			if ended = s.refresh(ctx); ended == nil {
				d = mvcc.NewDump(s.index.Load())
			}
		}
		return ended
	}
	_, err := s.scanAhead(ctx, true, func(entries []drivers.Entry) error {
		if err := begin(); err != nil {
			return err
		}
		for i := range entries {
			err := d.Add(&entries[i], func(r *mvcc.Row) error { ended = row(r); return ended })
			if err := seen.see(&entries[i], err); err != nil {
				return err
			}
		}
		return nil
	})
	damaged := s.settle(ctx, &seen)
	switch {
	case ended != nil:
		return nil, ended
	case errors.Is(err, drivers.ErrEpoch), errors.Is(err, drivers.ErrScrubbed):
		return nil, fmt.Errorf("%w: %w", errLostState, err)
	case errors.Is(err, drivers.ErrCorrupt):
		return nil, s.readDamaged(err, nil)
	case err != nil:
		return nil, fmt.Errorf("%w: snapshot: %w", ErrStorage, err)
	case damaged != nil:
		return nil, damaged
	}
	if err := begin(); err != nil { // if the log is empty, the scan has not called begin
		return nil, err
	}
	state, ok := d.State()
	if !ok {
		return nil, errLostState
	}
	return state, nil
}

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
// state, such as leases and users, is in the returned index. If the log is replaced, or a scrub overtakes the read,
// Snapshot calls begin() again, and the caller must discard the earlier rows.
//
// Reads and writes continue during the call, but the deletion of compacted entries may be delayed. The call takes 16 bytes a row. As in etcd, no
// leader or majority is needed. Snapshot fails with drivers.ErrCorrupt if a version that is not compacted has a damaged value.
func (s *Store) Snapshot(ctx context.Context, begin func() (func(*mvcc.Row) error, error)) (*mvcc.Index, error) {
	return s.Dump(ctx, func(*mvcc.Dump) (func(*mvcc.Row) error, error) { return begin() })
}

// Dump is like Snapshot, but tells begin what will come: the sizes of the rows, and the index that Dump will return.
func (s *Store) Dump(ctx context.Context, begin func(*mvcc.Dump) (func(*mvcc.Row) error, error)) (*mvcc.Index, error) {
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
		state, err := s.dump(ctx, begin)
		if err == nil {
			// A snapshot should not have writes that a crash can undo. It is given out anyway, because it may save the data of a failing disk.
			if err := s.awaitDurable(ctx, state); err != nil {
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

// newDump is called once a scan has its view of the log, which reaches at least to the end of ix. That view may lack what a later
// compaction has freed. So the dump has the state of ix, and the newest compaction.
func (s *Store) newDump(ctx context.Context, ix *mvcc.Index) (*mvcc.Dump, error) {
	if err := s.refresh(ctx); err != nil {
		return nil, err
	}
	state := *ix
	if state.Compact = s.index.Load().Compact; state.Compact > state.Rev {
		return nil, errLostState
	}
	return mvcc.NewDump(&state), nil
}

func (s *Store) dump(ctx context.Context, announce func(*mvcc.Dump) (func(*mvcc.Row) error, error)) (*mvcc.Index, error) {
	if err := s.refresh(ctx); err != nil {
		return nil, err
	}
	ix, err := s.index.Load().ForSnapshot()
	if err != nil {
		return nil, err
	}
	var d *mvcc.Dump
	var row func(*mvcc.Row) error
	var ended error
	var seen scanDamage
	rows := 0
	emit := func(r *mvcc.Row) error {
		if rows++; seen.needed.Count == 0 { // otherwise the scan goes on only to list all damage
			ended = row(r)
		}
		return ended
	}
	begin := func() error {
		if d == nil {
			if d, ended = s.newDump(ctx, ix); ended == nil {
				row, ended = announce(d)
			}
		}
		return ended
	}
	view, err := s.scanAhead(ctx, true, func(entries []drivers.Entry) error {
		if err := begin(); err != nil {
			return err
		}
		for i := 0; i < len(entries) && entries[i].Position <= ix.End.Position; i++ {
			err := d.Add(&entries[i], emit)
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
	case behind(view.End, ix.End):
		return nil, errLostState
	}
	if err := begin(); err != nil { // if the log is empty, the scan has not called begin
		return nil, err
	}
	if rows != d.Rows() {
		return nil, fmt.Errorf("%w: snapshot: the log has %d rows, and the index %d", ErrStorage, rows, d.Rows())
	}
	return d.Index(), nil
}

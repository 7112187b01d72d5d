package sqlite

import (
	"context"
	"fmt"

	"github.com/keelson-io/keelson/drivers"
)

// Follow implements drivers.Log. It needs no polling: all appends happen in this process, and each of them wakes Follow.
func (l *Log) Follow(ctx context.Context, after drivers.End, fn func(*drivers.Batch) error) error {
	f := follower{log: l, fn: fn, position: after.Position}
	if err := f.check(ctx, after); err != nil {
		return fmt.Errorf("follow after %d: %w", after.Position, err)
	}
	for {
		// Get the channel before reading, so that no append is missed.
		moved := l.wake.Next()
		if err := f.readAll(ctx); err != nil {
			return err
		}
		select {
		case <-moved:
		case <-ctx.Done():
			return ctx.Err()
		case <-l.closed:
			return fmt.Errorf("follow: %w", drivers.ErrClosed)
		}
	}
}

// follower holds the state of one Follow call, which reads the log batch by batch.
type follower struct {
	log *Log
	fn  func(*drivers.Batch) error
	// position is the last position read. Each entry up to that position was either passed to fn, or waits in the field "part".
	position int64
	// part holds the entries of a partly read batch.
	part []drivers.Entry
}

// check returns an error if the log cannot be followed from the given end.
func (f *follower) check(ctx context.Context, after drivers.End) error {
	bounds := f.log.state.Load().bounds()
	switch {
	case after.Position < bounds.Scrubbed:
		return fmt.Errorf("%w up to %d", drivers.ErrScrubbed, bounds.Scrubbed)
	case after.Position > bounds.End.Position || after.Position < 0:
		return fmt.Errorf("%w: it ends at %d", drivers.ErrDiverged, bounds.End.Position)
	case after == drivers.End{}:
		return f.log.usable(ctx)
	}
	row, ok, err := f.log.rescue(ctx, after.Position, false)
	switch {
	case err != nil:
		return err
	case !ok && after.Position > 0:
		// The row was scrubbed, so its batch ID cannot be compared. This can happen despite the scrub mark check above:
		// the row may be exactly at the mark, or the mark may have moved since that check.
		return drivers.ErrScrubbed
	case !ok || row.Closing == nil || closingOf(row.Closing).id != after.Batch:
		return drivers.ErrDiverged
	}
	return nil
}

// readAll delivers all batches up to the end of the log.
func (f *follower) readAll(ctx context.Context) error {
	s := slice{log: f.log, values: true, covered: f.position}
	for s.upTo = f.log.state.Load().Position; s.more(); s.upTo = f.log.state.Load().Position {
		err := s.next(ctx)
		if err == nil && s.covered != f.position+int64(len(s.rows)) {
			err = drivers.ErrScrubbed
		}
		if err != nil {
			return fmt.Errorf("follow after %d: %w", f.position, err)
		}
		if err := f.deliver(ctx, s.rows); err != nil {
			return err
		}
	}
	return nil
}

// deliver passes the complete batches among the rows to fn, and keeps the remaining entries in f.part.
func (f *follower) deliver(ctx context.Context, rows []Row) error {
	for i := range rows {
		if rows[i].Damaged {
			return fmt.Errorf("follow after %d: %w", f.position, f.log.damagedValues(rows))
		}
		f.part, f.position = append(f.part, rows[i].entry()), rows[i].Position
		if rows[i].Closing == nil {
			continue
		}
		c := closingOf(rows[i].Closing)
		batch := &drivers.Batch{ID: c.id, Time: c.time, Server: c.server, Entries: f.part}
		f.part = nil
		if err := f.log.usable(ctx); err != nil {
			return err
		}
		if err := f.fn(batch); err != nil {
			return err
		}
	}
	return nil
}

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
	part  []drivers.Entry
	slice scanSlice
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
	return f.log.read(ctx, func(r *reader) error {
		ok, err := r.closing.queryRow(after.Position)
		switch {
		case err != nil:
			return err
		case !ok && after.Position > 0:
			// The row was scrubbed, so its batch ID cannot be compared. This can happen despite the scrub mark check above:
			// the row may be exactly at the mark, or the mark may have moved since that check.
			return drivers.ErrScrubbed
		case !ok || r.closing.row[0] == nil:
			return drivers.ErrDiverged
		}
		c, err := decodeClosing(r.closing.row[0])
		if err == nil && c.id != after.Batch {
			err = drivers.ErrDiverged
		}
		return err
	})
}

// readAll delivers all batches up to the end of the log.
func (f *follower) readAll(ctx context.Context) error {
	for {
		upTo := f.log.state.Load().Position
		if f.position >= upTo {
			return nil
		}
		f.slice.reset()
		err := f.log.read(ctx, func(r *reader) error {
			return f.slice.fill(r, drivers.ScanOptions{After: f.position, UpTo: upTo, Values: true})
		})
		if err != nil {
			return fmt.Errorf("follow after %d: %w", f.position, err)
		}
		if err := f.deliver(ctx, upTo); err != nil {
			return err
		}
	}
}

// deliver checks that f.slice has no missing positions, and passes its batches to f.fn. upTo is the upper limit of
// the query that filled the slice.
func (f *follower) deliver(ctx context.Context, upTo int64) error {
	last := f.position
	for i := range f.slice.entries {
		if f.slice.entries[i].Position != last+1 {
			return f.hole(last+1, upTo)
		}
		last++
	}
	if !f.slice.full && last != upTo {
		return f.hole(last+1, upTo)
	}
	f.position = last
	return f.deliverBatches(ctx)
}

// hole returns the error for a missing position: ErrScrubbed if the scrub mark has passed that position, and otherwise ErrCorrupt.
func (f *follower) hole(position, upTo int64) error {
	if _, err := f.log.checkHoles(f.position, upTo, &f.slice); err != nil {
		return fmt.Errorf("follow after %d: %w", f.position, err)
	}
	return fmt.Errorf("follow: position %d: %w", position, drivers.ErrScrubbed)
}

// deliverBatches passes the slice's complete batches to fn, and keeps the remaining entries in f.part.
func (f *follower) deliverBatches(ctx context.Context) error {
	from := 0
	for _, c := range f.slice.closings {
		entries := f.slice.entries[from : c.index+1]
		from = c.index + 1
		batch := &drivers.Batch{ID: c.id, Time: c.time, Server: c.server, Entries: append(f.part, entries...)}
		f.part = nil
		if err := f.log.usable(ctx); err != nil {
			return err
		}
		if err := f.fn(batch); err != nil {
			return err
		}
	}
	f.part = append(f.part, f.slice.entries[from:]...)
	return nil
}

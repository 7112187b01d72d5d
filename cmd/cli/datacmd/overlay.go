package datacmd

import (
	"context"
	"fmt"
	"math/big"
	"slices"
	"sync"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/memory"
)

// overlay is a log that continues a read-only log in memory. Position p of the memory is position end.Position+p of the overlay.
// A scrub only hides the entries of the past. Size counts only the memory, so the quota limits what clients write.
type overlay struct {
	*memory.Datastore
	past drivers.Log
	end  drivers.End // of the past
	// timeless is set if the past has no times. The overlay then shows none either, or readers would date the past by the next batch.
	timeless bool

	mu     sync.RWMutex
	hidden big.Int // bit p is set if position p of the past was scrubbed
}

func newOverlay(ctx context.Context, past drivers.Log) (*overlay, error) {
	bounds, err := past.ReadIndex(ctx)
	if err != nil {
		return nil, err
	}
	o := &overlay{Datastore: memory.NewDatastore(), past: past, end: bounds.End}
	err = past.Scan(ctx, drivers.ScanOptions{After: max(o.end.Position-1, 0), Times: true}, func(last []drivers.Entry) error {
		o.timeless = last[0].Written == 0
		return nil
	})
	return o, err
}

// inMemory translates an end of the overlay. It reports false for an end within the past.
func (o *overlay) inMemory(end drivers.End) (drivers.End, bool) {
	if end.Position <= o.end.Position {
		return drivers.End{}, end == o.end
	}
	end.Position -= o.end.Position
	return end, true
}

func (o *overlay) Append(ctx context.Context, after drivers.End, batch *drivers.Batch) error {
	after, ok := o.inMemory(after)
	if !ok {
		return drivers.ErrConflict
	}
	return o.Datastore.Append(ctx, after, batch)
}

func (o *overlay) ReadIndex(ctx context.Context) (drivers.Bounds, error) {
	b, err := o.Datastore.ReadIndex(ctx)
	if b.End.Position == 0 {
		b.End = o.end
	} else {
		b.End.Position += o.end.Position
	}
	if b.Scrubbed > 0 {
		b.Scrubbed += o.end.Position
		return b, err
	}
	o.mu.RLock()
	defer o.mu.RUnlock()
	b.Scrubbed = int64(max(o.hidden.BitLen()-1, 0))
	return b, err
}

func (o *overlay) scrubbed(position int64) bool {
	o.mu.RLock()
	defer o.mu.RUnlock()
	return position < 1 || o.hidden.Bit(int(position)) == 1
}

func (o *overlay) Scan(ctx context.Context, opts drivers.ScanOptions, fn func([]drivers.Entry) error) error {
	if opts.UpTo == 0 {
		b, err := o.ReadIndex(ctx)
		if err != nil {
			return err
		}
		opts.UpTo = b.End.Position
	}
	opts.Times = opts.Times && !o.timeless
	n := o.end.Position
	below := opts
	if below.UpTo = min(opts.UpTo, n); below.After < below.UpTo {
		var kept []drivers.Entry // the slice of the past must not be modified
		err := o.past.Scan(ctx, below, func(entries []drivers.Entry) error {
			kept = slices.DeleteFunc(append(kept[:0], entries...), func(e drivers.Entry) bool { return o.scrubbed(e.Position) })
			if len(kept) == 0 {
				return nil
			}
			return fn(kept)
		})
		if err != nil {
			return err
		}
	}
	opts.After = max(opts.After-n, 0)
	opts.UpTo = opts.UpTo - n
	if opts.UpTo <= 0 {
		return nil
	}
	return o.Datastore.Scan(ctx, opts, func(entries []drivers.Entry) error {
		o.raise(entries)
		return fn(entries)
	})
}

// raise gives entries from memory their positions in the overlay.
func (o *overlay) raise(entries []drivers.Entry) {
	for i := range entries {
		entries[i].Position += o.end.Position
	}
}

// Follow cannot begin within the past. It returns drivers.ErrScrubbed then, so that the caller loads the log.
func (o *overlay) Follow(ctx context.Context, after drivers.End, fn func(*drivers.Batch) error) error {
	after, ok := o.inMemory(after)
	if !ok {
		return drivers.ErrScrubbed
	}
	return o.Datastore.Follow(ctx, after, func(b *drivers.Batch) error {
		o.raise(b.Entries)
		return fn(b)
	})
}

func (o *overlay) Values(ctx context.Context, positions []int64, dst [][]byte) error {
	var old, recent []int64
	for _, p := range positions {
		switch {
		case p > o.end.Position:
			recent = append(recent, p-o.end.Position)
		case o.scrubbed(p):
			return fmt.Errorf("values: position %d: %w", p, drivers.ErrScrubbed)
		default:
			old = append(old, p)
		}
	}
	oldValues := make([][]byte, len(old))
	recentValues := make([][]byte, len(recent))
	err := o.Datastore.Values(ctx, recent, recentValues)
	if err == nil && len(old) > 0 {
		err = o.past.Values(ctx, old, oldValues)
	}
	// Fill dst after an error too: with *drivers.DamagedValues it must have the other values.
	for i, p := range positions {
		if p > o.end.Position {
			dst[i] = recentValues[0]
			recentValues = recentValues[1:]
		} else {
			dst[i] = oldValues[0]
			oldValues = oldValues[1:]
		}
	}
	return err
}

func (o *overlay) Scrub(ctx context.Context, positions []int64) error {
	b, err := o.ReadIndex(ctx)
	switch {
	case err != nil || len(positions) == 0:
		return err
	case !slices.IsSorted(positions) || positions[0] < 1 || positions[len(positions)-1] >= b.End.Position:
		return fmt.Errorf("scrub: the positions must ascend, from 1 to below %d", b.End.Position)
	}
	old, _ := slices.BinarySearch(positions, o.end.Position+1)
	recent := slices.Clone(positions[old:])
	for i := range recent {
		recent[i] -= o.end.Position
	}
	// Hide the older entries first, so that no reader finds a put whose tombstone is gone.
	o.mu.Lock()
	for _, p := range positions[:old] {
		o.hidden.SetBit(&o.hidden, int(p), 1)
	}
	o.mu.Unlock()
	return o.Datastore.Scrub(context.WithoutCancel(ctx), recent)
}

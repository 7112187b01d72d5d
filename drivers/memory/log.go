package memory

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/wait"
)

// scanSlice is how many entries a scan passes to its callback at once.
const scanSlice = 256

var _ drivers.Log = (*Log)(nil)

// Log is one server's connection to a Database.
type Log struct {
	db     *Database
	closed chan struct{}
	once   sync.Once

	mu     sync.Mutex // guards the fields below
	faults map[Op][]Fault
	// The field "uncertain" is set when a write returns ErrUncertain, and is cleared by the next ReadIndex.
	// The function "late" runs the append that Fault.Late has delayed. It does so once, and concurrent callers wait for that.
	uncertain bool
	late      func()
	// "own" is the end of this log's last acknowledged append. "turn" is the right to append that this log got from Hold, or nil.
	own  drivers.End
	turn *turn
}

// Close ends the connection; the database stays.
func (l *Log) Close() error {
	l.once.Do(func() { close(l.closed) })
	return nil
}

func (l *Log) usable(ctx context.Context) error {
	if wait.Closed(l.closed) {
		return drivers.ErrClosed
	}
	return ctx.Err()
}

// Append implements drivers.Log.
func (l *Log) Append(ctx context.Context, after drivers.End, batch *drivers.Batch) error {
	if l.isUncertain() {
		return fmt.Errorf("append: %w", drivers.ErrUnresolved)
	}
	f, err := l.applyFault(ctx, OpAppend)
	if err != nil {
		if f.Late && errors.Is(err, drivers.ErrUncertain) {
			l.setLate(after, batch)
		}
		return l.noteUncertain(err)
	}
	end, err := l.takeTurn(ctx)
	if err != nil {
		return err
	}
	defer end()
	l.db.mu.Lock()
	err = l.db.appendLocked(after, batch)
	if err == nil && f.Err == nil {
		l.mu.Lock()
		l.own = l.db.endLocked()
		l.mu.Unlock()
	}
	l.db.mu.Unlock()
	if f.Err != nil {
		err = f.Err
	}
	return l.noteUncertain(err)
}

func (l *Log) isUncertain() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.uncertain
}

func (l *Log) noteUncertain(err error) error {
	if errors.Is(err, drivers.ErrUncertain) {
		l.mu.Lock()
		l.uncertain = true
		l.mu.Unlock()
	}
	return err
}

func (l *Log) setLate(after drivers.End, batch *drivers.Batch) {
	// Copy the batch, because the caller may change it after Append has returned.
	kept := *batch
	kept.Entries = make([]drivers.Entry, len(batch.Entries))
	for i, e := range batch.Entries {
		kept.Entries[i] = drivers.Entry{Kind: e.Kind, Meta: clone(e.Meta), Value: clone(e.Value)}
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.late = sync.OnceFunc(func() {
		l.db.mu.Lock()
		defer l.db.mu.Unlock()
		// Ignore the error. A conflict is a valid outcome: another writer appended first.
		_ = l.db.appendLocked(after, &kept)
	})
}

// ReadIndex implements drivers.Log.
func (l *Log) ReadIndex(ctx context.Context) (drivers.Bounds, error) {
	f, err := l.applyFault(ctx, OpReadIndex)
	if err != nil {
		return drivers.Bounds{}, err
	}
	l.mu.Lock()
	late := l.late
	l.mu.Unlock()
	if late != nil {
		late()
	}
	if f.Err != nil {
		return drivers.Bounds{}, f.Err
	}
	l.mu.Lock()
	l.uncertain = false
	l.mu.Unlock()
	return l.db.Bounds(), nil
}

// Scan implements drivers.Log.
func (l *Log) Scan(ctx context.Context, opts drivers.ScanOptions, fn func([]drivers.Entry) error) error {
	f, err := l.applyFault(ctx, OpScan)
	if err != nil {
		return err
	}
	if end := l.db.Bounds().End.Position; opts.UpTo == 0 || opts.UpTo > end {
		opts.UpTo = end
	}
	for after := max(opts.After, 0); after < opts.UpTo; {
		if err := l.usable(ctx); err != nil {
			return err
		}
		entries, next, err := l.db.slice(after, opts)
		if err != nil {
			return err
		}
		if len(entries) > 0 {
			if err := fn(entries); err != nil {
				return err
			}
		}
		if next == after {
			break // nothing is left up to UpTo
		}
		after = next
	}
	return f.Err
}

// Follow implements drivers.Log.
func (l *Log) Follow(ctx context.Context, after drivers.End, fn func(*drivers.Batch) error) error {
	f, err := l.applyFault(ctx, OpFollow)
	if err != nil {
		return err
	}
	if f.Err != nil {
		return f.Err
	}
	for {
		batch, moved, err := l.next(after)
		if err != nil {
			return err
		}
		if batch != nil {
			if err := l.usable(ctx); err != nil {
				return err
			}
			after = drivers.End{Position: after.Position + int64(len(batch.Entries)), Batch: batch.ID}
			if err := fn(batch); err != nil {
				return err
			}
			continue
		}
		select {
		case <-moved:
		case <-ctx.Done():
			return ctx.Err()
		case <-l.closed:
			return drivers.ErrClosed
		}
	}
}

// next returns the batch that follows the given end, or nil. The returned channel is closed when the log next changes.
func (l *Log) next(after drivers.End) (*drivers.Batch, <-chan struct{}, error) {
	s := l.db
	s.mu.Lock()
	defer s.mu.Unlock()
	if err := s.checkLocked(after); err != nil {
		return nil, nil, err
	}
	batch, err := s.batchLocked(after.Position)
	return batch, s.moved, err
}

// Values implements drivers.Log.
func (l *Log) Values(ctx context.Context, positions []int64, dst [][]byte) error {
	f, err := l.applyFault(ctx, OpValues)
	if err != nil {
		return err
	}
	if f.Err != nil {
		return f.Err
	}
	if len(dst) != len(positions) {
		return fmt.Errorf("values: %d positions but room for %d", len(positions), len(dst))
	}
	s := l.db
	s.mu.Lock()
	defer s.mu.Unlock()
	var damaged []int64
	for i, p := range positions {
		r := s.at(p)
		if r == nil {
			return fmt.Errorf("values: position %d: %w", p, drivers.ErrScrubbed)
		}
		switch r.damage {
		case BadMeta:
			return r.corrupt()
		case BadValue:
			dst[i], damaged = nil, append(damaged, p)
		default:
			dst[i] = clone(r.value)
		}
	}
	if len(damaged) > 0 {
		slices.Sort(damaged)
		return &drivers.DamagedValues{Positions: slices.Compact(damaged), Advice: advice}
	}
	return nil
}

// Scrub implements drivers.Log.
func (l *Log) Scrub(ctx context.Context, positions []int64) error {
	return l.scrub(ctx, func() error { return l.db.scrubLocked(positions) })
}

// scrub runs fn with the database locked. fn must remove the entries.
func (l *Log) scrub(ctx context.Context, fn func() error) error {
	if l.isUncertain() {
		return fmt.Errorf("scrub: %w", drivers.ErrUnresolved)
	}
	f, err := l.applyFault(ctx, OpScrub)
	if err != nil {
		return l.noteUncertain(err)
	}
	l.db.mu.Lock()
	err = fn()
	l.db.mu.Unlock()
	if f.Err != nil {
		err = f.Err
	}
	return l.noteUncertain(err)
}

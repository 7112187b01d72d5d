package simdb

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/memory"
)

// These limits are small, so that a failover or a scrub can come between the parts of one read.
const (
	batchesAtOnce = 16
	entriesAtOnce = 256
)

var errEnough = errors.New("enough was read")

// query runs a statement that reads the log.
func query[T any](ctx context.Context, l *Log, read func(context.Context, *memory.Log) (T, error)) (T, error) {
	return ask(ctx, l, func(b *backend) (none T, _ error) {
		log, err := b.read()
		if err != nil {
			return none, err
		}
		return read(b.ctx, log)
	})
}

func (l *Log) bounds(ctx context.Context) (drivers.Bounds, error) {
	return query(ctx, l, func(ctx context.Context, log *memory.Log) (drivers.Bounds, error) { return log.ReadIndex(ctx) })
}

// ReadIndex implements drivers.Log.
func (l *Log) ReadIndex(ctx context.Context) (drivers.Bounds, error) {
	var doubt uint64
	if l.locked(func() { doubt = l.unresolved }); doubt != 0 {
		err := l.do(ctx, func(b *backend) error {
			defer b.rollBack()
			err := b.begin()
			if err == nil {
				b.db.locked(func() { l.fenced = max(l.fenced, doubt) })
			}
			return err
		})
		if err != nil {
			return drivers.Bounds{}, err
		}
		l.locked(func() {
			if l.unresolved == doubt {
				l.unresolved = 0
			}
		})
	}
	return l.bounds(ctx)
}

// Values implements drivers.Log.
func (l *Log) Values(ctx context.Context, positions []int64, dst [][]byte) error {
	positions, room := slices.Clone(positions), len(dst)
	values, err := query(ctx, l, func(ctx context.Context, log *memory.Log) ([][]byte, error) {
		values := make([][]byte, room)
		return values, log.Values(ctx, positions, values)
	})
	copy(dst, values)
	return err
}

// Scan implements drivers.Log.
func (l *Log) Scan(ctx context.Context, opts drivers.ScanOptions, fn func([]drivers.Entry) error) error {
	bounds, err := l.bounds(ctx)
	if opts.UpTo == 0 || opts.UpTo > bounds.End.Position {
		opts.UpTo = bounds.End.Position
	}
	for err == nil && max(opts.After, 0) < opts.UpTo {
		var part []drivers.Entry
		wanted := opts
		part, err = query(ctx, l, func(ctx context.Context, log *memory.Log) (first []drivers.Entry, _ error) {
			err := log.Scan(ctx, wanted, func(entries []drivers.Entry) error {
				first = entries
				return errEnough
			})
			if errors.Is(err, errEnough) {
				return first, nil
			}
			return nil, err
		})
		if err != nil || len(part) == 0 {
			break
		}
		opts.After = part[len(part)-1].Position
		err = fn(part)
	}
	return err
}

// Load implements drivers.Shared.
func (l *Log) Load(ctx context.Context, values bool, fn func([]drivers.Entry) error) (drivers.Bounds, error) {
	type snapshot struct {
		entries  []drivers.Entry
		bounds   drivers.Bounds
		timeline uint64
	}
	s, err := ask(ctx, l, func(b *backend) (s snapshot, err error) {
		if err := b.awaitTable(b.ctx); err != nil {
			return s, err
		}
		b.db.locked(func() {
			s.timeline = b.db.timeline
			s.bounds, err = b.db.store.Open().Load(b.ctx, values, func(entries []drivers.Entry) error {
				s.entries = append(s.entries, entries...)
				return nil
			})
		})
		return s, err
	})
	if err != nil {
		return drivers.Bounds{}, err
	}
	l.observe(s.timeline)
	for part := range slices.Chunk(s.entries, entriesAtOnce) {
		if err := fn(part); err != nil {
			return drivers.Bounds{}, err
		}
	}
	return s.bounds, nil
}

// Follow implements drivers.Log.
func (l *Log) Follow(ctx context.Context, after drivers.End, fn func(*drivers.Batch) error) error {
	for {
		awaitNews, from := l.listen(ctx), after
		batches, err := query(ctx, l, func(ctx context.Context, log *memory.Log) ([]*drivers.Batch, error) { return following(ctx, log, from) })
		if err != nil {
			return err
		}
		for _, b := range batches {
			after = drivers.End{Position: after.Position + int64(len(b.Entries)), Batch: b.ID}
			if err := l.usable(ctx); err != nil {
				return err
			}
			if err := fn(b); err != nil {
				return err
			}
		}
		if len(batches) == 0 {
			awaitNews()
		}
	}
}

// following returns the next batches without waiting.
func following(ctx context.Context, log *memory.Log, after drivers.End) (batches []*drivers.Batch, _ error) {
	bounds, err := log.ReadIndex(ctx)
	if err != nil || bounds.End == after {
		return nil, err
	}
	err = log.Follow(ctx, after, func(b *drivers.Batch) error {
		if batches = append(batches, b); len(batches) == batchesAtOnce || b.Entries[len(b.Entries)-1].Position >= bounds.End.Position {
			return errEnough
		}
		return nil
	})
	if errors.Is(err, errEnough) {
		return batches, nil
	}
	return nil, err
}

// Moved implements drivers.Shared. Like the driver, it waits through an outage.
func (l *Log) Moved(ctx context.Context, than drivers.End) error {
	for {
		awaitNews := l.listen(ctx)
		var before, after drivers.End
		l.locked(func() { before = l.own })
		bounds, err := l.bounds(ctx)
		l.locked(func() { after = l.own })
		if err := l.usable(ctx); err != nil {
			return err
		}
		if end := bounds.End; err == nil && end != than && end != before && end != after {
			return nil
		}
		awaitNews()
	}
}

// listen returns a function that waits for a notification from now on, or for the next poll.
func (l *Log) listen(ctx context.Context) (awaitNews func()) {
	var notified <-chan struct{}
	l.db.locked(func() { notified = l.db.notified })
	return func() {
		select {
		case <-notified:
		case <-time.After(l.db.opts.Poll):
		case <-ctx.Done():
		case <-l.open.Done():
		}
	}
}

// Polled implements equals.Remote. Only the logs of a host share a poll.
func (l *Log) Polled() (drivers.End, time.Time) { return drivers.End{}, time.Time{} }

// Now implements equals.Remote. The database's clock is right.
func (l *Log) Now(ctx context.Context) (time.Time, error) {
	return ask(ctx, l, func(*backend) (time.Time, error) { return time.Now(), nil })
}

// Home implements equals.Remote. Only DB.Move changes the result.
func (l *Log) Home(ctx context.Context) (int64, error) {
	return ask(ctx, l, func(b *backend) (home int64, _ error) {
		b.db.locked(func() { home = b.db.moves + 1 })
		return home, nil
	})
}

// CheckTables finds no fault, if the database answers.
func (l *Log) CheckTables(ctx context.Context) (fault string, _ error) {
	_, err := l.Now(ctx)
	return "", err
}

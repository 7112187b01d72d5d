package sqlite

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/sqlite/internal/borrow"
)

// reader is a pooled read connection. Only one goroutine uses it at a time.
type reader struct {
	conn *conn

	begin, rollback *stmt
	value           *stmt
	borrowed        borrow.Query // the same query
	scan, scanAll   *stmt
	// These are the same two queries.
	borrowedScan, borrowedScanAll borrow.Query
	meta, row                     *stmt
	space, sizes                  *stmt
}

const (
	inRange     = " WHERE position > ?1 AND position <= ?2 ORDER BY position"
	selectValue = "SELECT batch, value FROM log WHERE position = ?1"
)

func newReader(o connOptions) (*reader, error) {
	c, err := connect(o)
	if err != nil {
		return nil, err
	}
	r := &reader{conn: c}
	var borrowed, scan, scanAll *stmt
	err = c.prepareAll([]statement{
		{&borrowed, 2, selectValue},
		{&scan, 4, selectMeta + inRange},
		{&scanAll, 5, selectRow + inRange},
		{&r.begin, 0, "BEGIN"},
		{&r.rollback, 0, "ROLLBACK"}, // after SQLite has met damage, it refuses a COMMIT
		// All queries of the log use the primary key.
		{&r.value, 2, selectValue},
		{&r.scan, 4, selectMeta + inRange},
		{&r.scanAll, 5, selectRow + inRange},
		{&r.meta, 4, selectMeta + " WHERE position = ?1"},
		{&r.row, 5, selectRow + " WHERE position = ?1"},
		{&r.sizes, 2, selectSizes + inRange},
		{&r.space, 3, "SELECT page_count, freelist_count, page_size FROM pragma_page_count, pragma_freelist_count, pragma_page_size"},
	})
	if err != nil {
		return nil, errors.Join(err, c.close())
	}
	r.borrowed = borrow.From(borrowed.s)
	r.borrowedScan = borrow.From(scan.s)
	r.borrowedScanAll = borrow.From(scanAll.s)
	return r, nil
}

// rows returns the query for the rows in (?1, ?2].
func (r *reader) rows(values bool) *stmt {
	if values {
		return r.scanAll
	}
	return r.scan
}

// rowAt returns the query for the row at ?1.
func (r *reader) rowAt(value bool) *stmt {
	if value {
		return r.row
	}
	return r.meta
}

// read runs fn with a read connection, under l.gate's read lock. fn must be short, and must not run callbacks from outside this
// package.
func (l *Log) read(ctx context.Context, fn func(*reader) error) error {
	if err := l.usable(ctx); err != nil {
		return err
	}
	if err := l.beforeRead(); err != nil {
		return err
	}
	var r *reader
	select {
	case r = <-l.readers:
	case <-ctx.Done():
		return ctx.Err()
	case <-l.closed:
		return drivers.ErrClosed
	}
	defer func() { l.readers <- r }()
	l.gate.RLock()
	defer l.gate.RUnlock()
	return l.explain(fn(r))
}

// Reading returns how many reads are in progress.
func (l *Log) Reading() int { return cap(l.readers) - len(l.readers) }

// Scan implements drivers.Log.
func (l *Log) Scan(ctx context.Context, opts drivers.ScanOptions, fn func([]drivers.Entry) error) error {
	if err := l.usable(ctx); err != nil {
		return fmt.Errorf("scan: %w", err)
	}
	s := slice{log: l, values: opts.Values, covered: max(opts.After, 0), upTo: l.state.Load().Position}
	if opts.UpTo > 0 {
		s.upTo = min(s.upTo, opts.UpTo)
	}
	var entries []drivers.Entry
	for s.more() {
		after := s.covered
		err := s.next(ctx)
		if err == nil && !opts.Damaged {
			err = l.damagedValues(s.rows)
		}
		if err != nil {
			return fmt.Errorf("scan after %d: %w", after, err)
		}
		if len(s.rows) == 0 {
			continue
		}
		clear(entries)
		entries = entries[:0]
		for i := range s.rows {
			e := s.rows[i].entry()
			if closing := s.rows[i].Closing; opts.Times && closing != nil {
				e.Written = closingOf(closing).time.UnixMilli()
			}
			entries = append(entries, e)
		}
		if err := fn(entries); err != nil {
			return err
		}
	}
	return nil
}

// Size implements drivers.Sizer.
func (l *Log) Size(ctx context.Context) (total, inUse int64, err error) {
	err = l.read(ctx, func(r *reader) error {
		ok, err := r.space.queryRow()
		if err != nil || !ok {
			return fmt.Errorf("size: %w", cmp.Or(err, errStop))
		}
		pages, free, pageSize := asInt(r.space.row[0]), asInt(r.space.row[1]), asInt(r.space.row[2])
		total, inUse = pages*pageSize, (pages-free)*pageSize
		return nil
	})
	return total, inUse, err
}

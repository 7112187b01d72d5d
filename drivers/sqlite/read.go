package sqlite

import (
	"cmp"
	"context"
	"database/sql/driver"
	"errors"
	"fmt"
	"slices"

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

const (
	// A long read is split into separate read transactions, called slices. A slice ends when it reaches either of these limits. So a save
	// waits only for one slice, not for the whole read.
	sliceRows  = 2048
	sliceBytes = 1 << 20
)

// slice reads a range of rows, part by part. It trusts nothing that SQLite returns, because a damaged page can make SQLite skip, repeat
// or change rows without an error. Each row must be the next one in the ledger, and must match its checksums.
type slice struct {
	log    *Log
	values bool
	// covered is the position up to which the range is read, and upTo is the range's end.
	covered, upTo int64
	// rows is the current part. It may be empty. Only values can be damaged in it.
	rows []Row
}

func (s *slice) more() bool { return s.covered < s.upTo }

// next reads the next part. A part ends before a row that is missing or damaged. That row is then a part of its own, or an error.
func (s *slice) next(ctx context.Context) error {
	clear(s.rows)
	s.rows = s.rows[:0]
	err := s.log.read(ctx, func(r *reader) error {
		if s.fillIntact(r); len(s.rows) > 0 {
			return nil
		}
		return s.fill(r.rows(s.values))
	})
	switch {
	case err != nil && !errors.Is(err, drivers.ErrCorrupt):
		return err
	case len(s.rows) > 0:
		s.log.healValues(ctx, s.rows)
		return nil
	}
	// The query has not returned the next row. Either no row follows, or there is damage.
	position := s.log.state.Load().next(s.covered)
	if err != nil && s.log.state.Load().ledger == nil {
		return err // without a ledger, nobody knows what the damage hides
	}
	if position > s.upTo {
		s.covered = s.upTo
		return nil
	}
	row, ok, err := s.log.rescue(ctx, position, s.values)
	if err != nil {
		return err
	}
	if s.covered = position; ok {
		s.rows = append(s.rows, row)
	}
	return nil
}

// metaBlock is how many bytes the metas of neighbouring rows share. Each value has its own memory, because callers keep single values.
const metaBlock = 4 << 10

// fillIntact is a faster fill for the usual rows: each is the next one in the ledger, has checksums, and matches them.
// It leaves every other row, and every error, to fill.
func (s *slice) fillIntact(r *reader) {
	q := r.borrowedScan
	if s.values {
		q = r.borrowedScanAll
	}
	var metas []byte
	bytes := 0
	q.Each(s.covered, s.upTo, func(c *borrow.Columns) bool {
		row := Row{Position: c.Numbers[0], Kind: uint8(c.Numbers[1]), Meta: c.Blobs[0], Value: c.Blobs[2]}
		now := s.log.state.Load()
		expected := now.ledger != nil && row.Position == now.next(s.covered) && c.Numbers[1] == int64(row.Kind)
		if !expected || !row.setBatch(c.Blobs[1]) || !row.Checked || !row.metaIntact() || s.values && !row.valueIntact() {
			return false
		}
		if len(metas) <= len(row.Meta) {
			metas = make([]byte, len(row.Meta)+min(bytes, metaBlock))
		}
		n := copy(metas, row.Meta)
		row.Meta, metas = metas[:n:n], metas[n:]
		row.Closing = slices.Clone(row.Closing)
		if s.values {
			row.Value = append([]byte{}, row.Value...)
		}
		s.rows, s.covered = append(s.rows, row), row.Position
		bytes += len(row.Meta) + len(row.Value)
		return len(s.rows) < sliceRows && bytes < s.log.opts.Machine.Size(sliceBytes)
	})
}

// fill adds the rows of one query, up to the first one that is not as expected.
func (s *slice) fill(q *stmt) error {
	// Load this bound before the snapshot begins. It falls only after the checksums are committed.
	unchecked, bytes := s.log.state.Load().unchecked, 0
	return q.query(func(columns []driver.Value) error {
		// Load the ledger after the snapshot has begun. It then lacks every row that the snapshot lacks.
		now := s.log.state.Load()
		row, ok := rowOf(columns, unchecked)
		switch {
		case row.Position > now.next(s.covered):
			return errStop
		case row.Position <= s.covered, !now.allows(row.Position):
			if now.ledger == nil && row.Position <= s.covered {
				return badRow(row.Position)
			}
			return nil // the row is being scrubbed, or is out of place
		case !ok && now.ledger == nil:
			return badRow(row.Position)
		case !ok:
			return errStop
		}
		s.rows, s.covered = append(s.rows, row), row.Position
		if bytes += len(row.Meta) + len(row.Value); len(s.rows) >= sliceRows || bytes >= s.log.opts.Machine.Size(sliceBytes) {
			return errStop
		}
		return nil
	}, s.covered, s.upTo)
}

// damagedValues returns the error for the damaged values among the rows, or nil.
func (l *Log) damagedValues(rows []Row) error {
	var positions []int64
	for i := range rows {
		if rows[i].Damaged {
			positions = append(positions, rows[i].Position)
		}
	}
	if positions == nil {
		return nil
	}
	return l.valuesError(positions)
}

func missing(from, to int64) error {
	return fmt.Errorf("%w: the rows at %d to %d are missing", drivers.ErrCorrupt, from, to)
}

func badRow(position int64) error {
	return fmt.Errorf("%w: the row at position %d is not what was written", drivers.ErrCorrupt, position)
}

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

// Values implements drivers.Log.
func (l *Log) Values(ctx context.Context, positions []int64, dst [][]byte) error {
	if len(dst) != len(positions) {
		return fmt.Errorf("values: %d positions but room for %d", len(positions), len(dst))
	}
	f := valueFetch{log: l, positions: positions, dst: dst}
	if err := f.run(ctx); err != nil || len(f.damaged) == 0 {
		return err
	}
	return f.heal(ctx)
}

// Fill implements drivers.Filler.
func (l *Log) Fill(ctx context.Context, positions []int64, slots [][]byte) bool {
	f := valueFetch{log: l, positions: positions, dst: slots, fill: true}
	return len(slots) == len(positions) && f.run(ctx) == nil && len(f.damaged) == 0
}

// valueFetch fetches many values in the order of their positions.
type valueFetch struct {
	log       *Log
	positions []int64
	dst       [][]byte
	fill      bool // copy into f.dst, instead of setting it
	// These are indexes into f.positions, sorted by position: the values that are still to fetch, and those that are damaged.
	order, damaged []int32
}

func (f *valueFetch) run(ctx context.Context) error {
	f.order = make([]int32, len(f.positions))
	for i := range f.order {
		f.order[i] = int32(i)
	}
	slices.SortFunc(f.order, func(a, b int32) int { return cmp.Compare(f.positions[a], f.positions[b]) })
	for len(f.order) > 0 {
		if err := f.log.read(ctx, f.slice); err != nil {
			return err
		}
	}
	return nil
}

// slice fetches the next values in one read transaction, so that each page is read once.
func (f *valueFetch) slice(r *reader) error {
	if len(f.order) == 1 {
		return f.fetch(r)
	}
	if err := r.begin.run(); err != nil {
		return err
	}
	err := f.fetch(r)
	// End the transaction, unless an error has already ended it.
	if r.conn.c.AutoCommit() {
		return err
	}
	return cmp.Or(err, r.rollback.run())
}

func (f *valueFetch) fetch(r *reader) error {
	unchecked := f.log.state.Load().unchecked // before the snapshot begins, as in slice.fill
	defer r.borrowed.Release()
	for rows, bytes := 0, 0; len(f.order) > 0 && rows < sliceRows && bytes < sliceBytes; rows++ {
		i := f.order[0]
		value, intact, err := f.log.value(r, f.positions[i], unchecked)
		switch {
		case err != nil:
			return fmt.Errorf("value at %d: %w", f.positions[i], err)
		case !intact, f.fill && len(value) != len(f.dst[i]):
			f.damaged = append(f.damaged, i)
		case f.fill:
			copy(f.dst[i], value)
		default:
			f.dst[i] = slices.Clone(value)
		}
		bytes += len(value)
		f.order = f.order[1:]
	}
	return nil
}

// value reads and checks one value. The bytes are valid until the next use of r.borrowed.
func (l *Log) value(r *reader, position, unchecked int64) (value []byte, intact bool, err error) {
	row := Row{Position: position}
	batch, value, found := r.borrowed.Row(position)
	exists := found
	if found {
		intact = row.setBatch(batch)
	} else { // the row has no checksums yet, or something is wrong
		r.borrowed.Release()
		defer clear(r.value.row)
		if found, err = r.value.queryRow(position); err != nil && !errors.Is(l.explain(err), drivers.ErrCorrupt) {
			return nil, false, err
		}
		if exists = found || err != nil; found {
			value, intact = r.value.row[1].([]byte)
			intact = intact && row.setBatchColumn(r.value.row[0])
		}
	}
	if !l.state.Load().has(position, exists) {
		return nil, false, drivers.ErrScrubbed
	}
	row.Value = value
	return value, intact && (row.Checked || position <= unchecked) && row.valueIntact(), nil
}

// heal fills in the damaged values as far as possible, and returns the error for the rest.
func (f *valueFetch) heal(ctx context.Context) error {
	var positions []int64
	for _, i := range f.damaged {
		positions = append(positions, f.positions[i])
	}
	positions = slices.Compact(positions)
	intact := f.log.heal(ctx, positions)
	for _, i := range f.damaged {
		f.dst[i] = slices.Clone(intact[f.positions[i]].Value)
	}
	if positions = slices.DeleteFunc(positions, func(p int64) bool { return intact[p].Checked }); len(positions) == 0 {
		return nil
	}
	if err := ctx.Err(); err != nil {
		return err
	}
	return fmt.Errorf("values: %w", f.log.valuesError(positions))
}

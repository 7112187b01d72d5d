package postgres

import (
	"context"
	"fmt"
	"slices"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/keelson-io/keelson/drivers"
)

// read is like Log.exchange, but limits the number of concurrent reads.
func (l *Log) read(ctx context.Context, fn func(context.Context, *pgconn.PgConn) error) error {
	if err := l.begin(ctx); err != nil {
		return err
	}
	defer l.end()
	if err := l.take(ctx, l.reading); err != nil {
		return err
	}
	defer func() { <-l.reading }()
	return l.exchange(ctx, fn)
}

// Reading returns how many reads are in progress.
func (l *Log) Reading() int { return len(l.reading) }

// Follow implements drivers.Log. It serves batches from the cache if possible, and otherwise queries the database, part by part.
func (l *Log) Follow(ctx context.Context, after drivers.End, fn func(*drivers.Batch) error) error {
	for first := true; ; first = false {
		if err := l.usable(ctx); err != nil {
			return fmt.Errorf("follow after %d: %w", after.Position, err)
		}
		b, changed, news := l.cache.next(after)
		var batches []*drivers.Batch
		if b != nil {
			batches = []*drivers.Batch{clone(b)} // fn may keep or change the batch, and other calls need the cached one
		} else if news || first {
			var err error
			if batches, err = l.after(ctx, after); err != nil {
				return fmt.Errorf("follow after %d: %w", after.Position, classify(err))
			}
		}
		for _, b := range batches {
			if err := l.usable(ctx); err != nil {
				return fmt.Errorf("follow after %d: %w", after.Position, err)
			}
			after = drivers.End{Position: after.Position + int64(len(b.Entries)), Batch: b.ID}
			if err := fn(b); err != nil {
				return err
			}
		}
		if len(batches) > 0 {
			continue
		}
		select {
		case <-changed:
		case <-ctx.Done():
		case <-l.closed:
		}
	}
}

// The method Log.after queries the database for the batches that follow the given end. It may return only the first few of them. It
// returns only whole batches, and at least one if any exists.
func (l *Log) after(ctx context.Context, after drivers.End) ([]*drivers.Batch, error) {
	if after.Position < 0 || after.Position == 0 && after.Batch != (drivers.BatchID{}) {
		return nil, drivers.ErrDiverged
	}
	var begun []drivers.Entry // the first entries of a batch that needs several queries
	for last := after.Position; ; {
		q := headQuery{log: l, entries: true, known: after}
		err := l.read(ctx, func(ctx context.Context, c *pgconn.PgConn) error {
			q.rows = collector{}
			return q.more(ctx, c, last)
		})
		if err != nil {
			return nil, err
		}
		if err := q.checkFollow(); err != nil {
			return nil, err
		}
		if len(q.rows.batches) > 0 {
			first := q.rows.batches[0]
			first.Entries = append(begun, first.Entries...)
			return q.rows.batches, nil
		}
		if len(q.rows.open) == 0 {
			if len(begun) > 0 {
				return nil, fmt.Errorf("%w: the batch that begins at position %d has no end", drivers.ErrCorrupt, after.Position+1)
			}
			return nil, nil
		}
		begun, last = append(begun, q.rows.open...), q.rows.last
	}
}

// The method headQuery.more reads the rows after the given position. The first call must pass q.known.Position. If the rows do not
// complete a batch, call the method again with the last row's position.
func (q *headQuery) more(ctx context.Context, c *pgconn.PgConn, after int64) error {
	l := q.log
	q.follows = q.known.Position == 0
	q.gone = q.known.Position > 0
	_, err := pipeline(ctx, c, []statement{l.checkStatement(q.known), l.sliceStatement(after), {sql: l.sql.head}}, func(i int, row [][]byte) error {
		cols := columns{row: row}
		switch i {
		case 0:
			id, closes := cols.uuid()
			q.follows, q.gone = closes && id == q.known.Batch, false
		case 1:
			return q.rows.add(row)
		case 2:
			q.bounds.Scrubbed, q.fence, q.bounds.End.Position = cols.int8(), cols.int8(), cols.int8()
		}
		return cols.err("log")
	})
	return err
}

// checkFollow returns an error if the log cannot be followed from q.known.
func (q *headQuery) checkFollow() error {
	at, mark, end := q.known.Position, q.bounds.Scrubbed, q.bounds.End.Position
	switch {
	case end < at:
		return fmt.Errorf("%w: it ends at %d", drivers.ErrDiverged, end)
	case mark > at:
		return fmt.Errorf("%w up to %d", drivers.ErrScrubbed, mark)
	case q.gone && mark == at:
		return fmt.Errorf("%w up to it", drivers.ErrScrubbed)
	case q.gone:
		return fmt.Errorf("%w: there is no row at position %d", drivers.ErrCorrupt, at)
	case !q.follows:
		return drivers.ErrDiverged
	}
	return nil
}

// Scan implements drivers.Log.
func (l *Log) Scan(ctx context.Context, opts drivers.ScanOptions, fn func([]drivers.Entry) error) error {
	bounds, err := l.ReadIndex(ctx)
	if err != nil {
		return fmt.Errorf("scan: %w", err)
	}
	if end := bounds.End.Position; opts.UpTo == 0 || opts.UpTo > end {
		opts.UpTo = end
	}
	opts.After = max(opts.After, 0)
	for s := (slice{opts: opts}); s.opts.After < s.opts.UpTo; s.opts.After = s.next {
		err := l.read(ctx, func(ctx context.Context, c *pgconn.PgConn) error { return s.read(ctx, c, l) })
		if err != nil {
			return fmt.Errorf("scan: %w", classify(err))
		}
		if len(s.entries) > 0 {
			if err := fn(s.entries); err != nil {
				return err
			}
		}
	}
	return l.usable(ctx)
}

// slice holds the current part of a scan.
type slice struct {
	opts    drivers.ScanOptions
	span    int64 // width of the next read's range, in positions (metaRows if span is smaller); unused if opts.Values is set
	entries []drivers.Entry
	next    int64 // the next slice starts after this position
}

// metaRows is how many rows are read at once without their values.
const metaRows = 20_000

// metasSQL reads up to $3 rows in ($1, $2], without values. timesSQL also reads the batches' times. Without statistics the
// planner may read and sort the whole range despite the LIMIT. So the caller keeps the range small (see slice.span).
const (
	metasSQL = "SELECT position, kind, meta FROM {schema}.log WHERE position > $1 AND position <= $2 ORDER BY position LIMIT $3"
	timesSQL = "SELECT position, kind, meta, batch, written FROM {schema}.log WHERE position > $1 AND position <= $2 ORDER BY position LIMIT $3"
)

func (s *slice) read(ctx context.Context, c *pgconn.PgConn, l *Log) error {
	s.entries, s.next = nil, s.opts.UpTo
	if s.opts.Values {
		var rows collector
		err := query(ctx, c, l.sliceStatement(s.opts.After), rows.add)
		for _, b := range rows.batches {
			if s.opts.Times {
				b.Entries[len(b.Entries)-1].Written = b.Time.UnixMilli()
			}
			s.entries = append(s.entries, b.Entries...)
		}
		if s.entries = append(s.entries, rows.open...); len(s.entries) > 0 {
			s.next = rows.last // more rows may follow, so continue after the last row
		}
		s.cut()
		return err
	}
	sql := l.sql.metas
	if s.opts.Times {
		sql = l.sql.times
	}
	upTo, most := s.wanted()
	err := query(ctx, c, statement{sql, []param{int8Param(s.opts.After), int8Param(upTo), int8Param(most)}}, s.add)
	if err == nil {
		s.advance(upTo, most)
	}
	return err
}

// wanted returns the upper bound and the row limit of the next read.
func (s *slice) wanted() (upTo, most int64) {
	n := min(max(s.span, metaRows), s.opts.UpTo-s.opts.After)
	return s.opts.After + n, min(metaRows, n)
}

// advance sets the start (s.next) and the width (s.span) of the next read's range. The width adapts to the holes in the log:
//   - If the last read reached its row limit, the width becomes the range of positions that its rows covered.
//   - If the last read returned less than half of the limit, the width doubles, to cross large holes faster.
func (s *slice) advance(upTo, most int64) {
	n := int64(len(s.entries))
	s.next = upTo
	if n == most {
		s.next = s.entries[n-1].Position
		s.span = s.next - s.opts.After
	} else if n < most/2 {
		s.span = 2 * max(s.span, metaRows)
	}
}

// cut drops the entries after opts.UpTo, because sliceSQL has no upper bound.
func (s *slice) cut() {
	n := len(s.entries)
	for n > 0 && s.entries[n-1].Position > s.opts.UpTo {
		n--
	}
	s.entries = s.entries[:n]
}

// add decodes a row of metasSQL or timesSQL.
func (s *slice) add(row [][]byte) error {
	cols := columns{row: row}
	e := drivers.Entry{Position: cols.int8()}
	kind := cols.int2()
	e.Kind, e.Meta = uint8(kind), cols.bytes()
	if s.opts.Times {
		if _, closes := cols.uuid(); closes {
			e.Written = cols.time().UnixMilli()
		}
	}
	if cols.bad || kind < 0 || kind > 255 {
		return fmt.Errorf("%w: the row at position %d is not Keelson's", drivers.ErrCorrupt, e.Position)
	}
	s.entries = append(s.entries, e)
	return nil
}

// Load implements drivers.Shared. It reads from one snapshot, so vacuum cannot remove dead rows until Load returns.
func (l *Log) Load(ctx context.Context, values bool, fn func([]drivers.Entry) error) (drivers.Bounds, error) {
	if err := l.begin(ctx); err != nil {
		return drivers.Bounds{}, fmt.Errorf("load: %w", err)
	}
	defer l.end()
	f, err := l.snapshot(ctx)
	if err != nil {
		return drivers.Bounds{}, fmt.Errorf("load: %w", classify(err))
	}
	defer f.close()
	if err := l.readTimeline(ctx, f); err != nil {
		return drivers.Bounds{}, fmt.Errorf("load: %w", classify(err))
	}
	q := l.newHeadQuery(false)
	if err := f.exchange(ctx, func(ctx context.Context, c *pgconn.PgConn) error { return q.run(ctx, c) }); err != nil {
		return drivers.Bounds{}, fmt.Errorf("load: %w", classify(err))
	}
	opts := drivers.ScanOptions{UpTo: q.bounds.End.Position, Values: values}
	for s := (slice{opts: opts}); s.opts.After < s.opts.UpTo; s.opts.After = s.next {
		if err := f.exchange(ctx, func(ctx context.Context, c *pgconn.PgConn) error { return s.read(ctx, c, l) }); err != nil {
			return drivers.Bounds{}, fmt.Errorf("load: %w", classify(err))
		}
		if len(s.entries) > 0 {
			if err := fn(s.entries); err != nil {
				return drivers.Bounds{}, err
			}
		}
	}
	return q.bounds, nil
}

// valuesAtOnce is how many values one statement fetches.
const valuesAtOnce = 5000

// Values implements drivers.Log.
func (l *Log) Values(ctx context.Context, positions []int64, dst [][]byte) error {
	if len(dst) != len(positions) {
		return fmt.Errorf("values: %w: %d positions but room for %d", errRefused, len(positions), len(dst))
	}
	wanted := make(map[int64][]int, len(positions))
	for i, p := range positions {
		wanted[p] = append(wanted[p], i)
	}
	order := slices.Clone(positions)
	slices.Sort(order)
	for some := range slices.Chunk(slices.Compact(order), valuesAtOnce) {
		err := l.read(ctx, func(ctx context.Context, c *pgconn.PgConn) error {
			found := 0
			err := query(ctx, c, statement{l.sql.values, []param{int8ArrayParam(some)}}, func(row [][]byte) error {
				cols := columns{row: row}
				p, value := cols.int8(), cols.bytes()
				for i, at := range wanted[p] {
					if i > 0 {
						value = slices.Clone(value) // a repeated position gets its own copy
					}
					dst[at] = value
				}
				found++
				return cols.err("values")
			})
			if err == nil && found < len(some) {
				err = drivers.ErrScrubbed
			}
			return err
		})
		if err != nil {
			return fmt.Errorf("values: %w", classify(err))
		}
	}
	if len(positions) == 0 {
		return l.usable(ctx)
	}
	return nil
}

// Size implements drivers.Sizer. inUse is estimated from Postgres' counts of live and dead rows. These counts do not show the space
// that vacuum has already freed, so inUse can be too high.
func (l *Log) Size(ctx context.Context) (total, inUse int64, err error) {
	err = l.read(ctx, func(ctx context.Context, c *pgconn.PgConn) error {
		return query(ctx, c, statement{sql: l.q(sizeSQL)}, func(row [][]byte) error {
			cols := columns{row: row}
			total = cols.int8()
			live, dead := cols.int8(), cols.int8()
			if inUse = total; live+dead > 0 {
				inUse = int64(float64(total) * float64(live) / float64(live+dead))
			}
			return cols.err("size")
		})
	})
	if err != nil {
		return 0, 0, fmt.Errorf("size: %w", classify(err))
	}
	return total, max(inUse, min(total, 8192)), nil
}

// Needs implements drivers.Estimator. It adds 20% for unfilled pages and dead rows. In measurements, the estimate was about 20% too high
// for values of 300 bytes, and 14% too high for 1000 bytes. It was 12% too low for 3000 bytes, because only two such values fit into a
// page.
func (l *Log) Needs(entries, bytes int64) int64 { return (bytes + rowBytes*entries) * 6 / 5 }

// rowBytes is the overhead of a row: its header, the other columns and its index entry.
const rowBytes = 110

const sizeSQL = `SELECT pg_total_relation_size(o) + pg_total_relation_size('{schema}.head'::regclass) + pg_total_relation_size('{schema}.servers'::regclass),
	pg_stat_get_live_tuples(o), pg_stat_get_dead_tuples(o) FROM (SELECT '{schema}.log'::regclass::oid AS o) log`

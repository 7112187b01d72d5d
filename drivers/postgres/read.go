package postgres

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/internal/integrity"
)

// read is like Log.exchange, but limits the number of concurrent reads.
func (l *Log) read(ctx context.Context, fn func(context.Context, *pgconn.PgConn) error) error {
	return l.readIn(ctx, laneReads, fn)
}

// readIn is like read, in the given lane.
func (l *Log) readIn(ctx context.Context, in lane, fn func(context.Context, *pgconn.PgConn) error) error {
	if err := l.begin(ctx); err != nil {
		return err
	}
	defer l.end()
	if err := l.take(ctx, l.reading); err != nil {
		return err
	}
	defer func() { <-l.reading }()
	return l.exchangeIn(ctx, in, fn)
}

// Reading returns how many reads are in progress. The queries of ReadIndex do not count.
func (l *Log) Reading() int {
	l.endQueries.mu.Lock()
	defer l.endQueries.mu.Unlock()
	return len(l.reading) - l.endQueries.borrowed
}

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
				if errors.Is(err, drivers.ErrDiverged) {
					l.cache.drop() // the cache may have led the caller into the lost history
				}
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
	for got, seen := (collector{last: after.Position}), (drivers.End{}); ; {
		var q followQuery
		err := l.read(ctx, func(ctx context.Context, c *pgconn.PgConn) error {
			q = followQuery{log: l, known: after, seen: seen}
			return q.run(ctx, c, got.last)
		})
		if err != nil {
			return nil, err
		}
		if q.replaced { // the rows so far may belong to a batch that a failover has lost
			got, seen = collector{last: after.Position}, drivers.End{}
			continue
		}
		seen = q.view.bounds().End
		// Pass on the batches before any damage. The next call meets the damage again.
		switch err := got.add(l, q.view.head, q.rows); {
		case len(got.batches) > 0:
			return got.batches, nil
		case err != nil:
			return nil, err
		case len(q.rows) > 0: // the batch needs several queries
		case len(got.open) > 0:
			return nil, l.corrupt("log", "the batch that begins at position %d has no end", after.Position+1)
		default:
			return nil, nil
		}
	}
}

// followQuery reads rows that follow a known end.
type followQuery struct {
	log   *Log
	known drivers.End
	// seen is the log's end in the previous query for the same batch, or zero. If the log no longer has that end, run sets "replaced".
	seen     drivers.End
	replaced bool

	view *view
	at   *row // the row at known.Position, or nil
	rows []row
}

// run reads the rows after a position, which is at or after q.known. It returns an error if the log cannot be followed from q.known.
func (q *followQuery) run(ctx context.Context, c *pgconn.PgConn, after int64) (err error) {
	l := q.log
	checks := []statement{l.checkStatement(q.known)}
	if q.replaced = q.seen.Position > 0; q.replaced {
		checks = append(checks, l.checkStatement(q.seen))
	}
	q.view, q.rows, err = l.readSlice(ctx, c, &viewQuery{
		above: nowhere, statements: checks,
		rows: func(i int, values [][]byte) error {
			if r := decodeRow(values); i == 0 {
				q.at = &r
			} else {
				q.replaced = r.batch != q.seen.Batch
			}
			return nil
		},
	}, after)
	if err != nil {
		return err
	}
	switch at, mark, end := q.known.Position, q.view.mark, q.view.last.Position; {
	case end < at:
		return fmt.Errorf("%w: it ends at %d", drivers.ErrDiverged, end)
	case mark > at:
		return fmt.Errorf("%w up to %d", drivers.ErrScrubbed, mark)
	case at == 0:
	case q.at == nil && mark == at:
		return fmt.Errorf("%w up to it", drivers.ErrScrubbed)
	case q.at == nil:
		return l.missingRow(at)
	case !q.view.intact(q.at):
		return l.badRow(at)
	case !q.at.closes || q.at.batch != q.known.Batch:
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
	s := slice{opts: opts}
	if opts.After > 0 { // a scan from the start also checks the stored ledger
		s.ledger = l.ledger.Load()
	}
	for ; s.opts.After < s.opts.UpTo; s.opts.After = s.next {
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
	// ledger is viewQuery.known for the next read.
	ledger *integrity.Ledger
	view   *view // the view of the last read
	// report, if set, is told of all damage, and the scan goes on.
	report func(finding string)
}

// metaRows is how many rows are read at once without their values.
const metaRows = 20_000

// metasSQL reads up to $3 rows in ($1, $2], without values. Without statistics the planner may read and sort the whole range despite
// the LIMIT. So the caller keeps the range small (see slice.span).
const metasSQL = "SELECT " + rowColumns + " FROM {schema}.log WHERE position > $1 AND position <= $2 ORDER BY position LIMIT $3"

func (s *slice) read(ctx context.Context, c *pgconn.PgConn, l *Log) (err error) {
	upTo, most := s.wanted()
	q := viewQuery{above: s.opts.After, known: s.ledger}
	var v *view
	var rows []row
	if s.opts.Values {
		v, rows, err = l.readSlice(ctx, c, &q, s.opts.After)
	} else {
		q.statements = []statement{{l.sql.metas, []param{int8Param(s.opts.After), int8Param(upTo), int8Param(most)}}}
		q.rows = func(_ int, values [][]byte) error {
			rows = append(rows, decodeRow(values))
			return nil
		}
		v, err = l.readView(ctx, c, &q)
	}
	switch {
	case err != nil:
		return err
	case v.last.Position < s.opts.UpTo:
		return fmt.Errorf("%w: it ends at %d", drivers.ErrDiverged, v.last.Position)
	case !s.opts.Values:
		s.advance(rows, upTo, most)
	case len(rows) > 0:
		s.next = min(rows[len(rows)-1].Position, s.opts.UpTo) // more rows may follow; sliceSQL has no upper bound
	default:
		s.next = s.opts.UpTo
	}
	s.ledger, s.view = q.known, v
	return s.accept(l, v, rows)
}

// accept sets s.entries to the rows up to s.next. It returns an error if one of them is damaged or missing.
func (s *slice) accept(l *Log, v *view, rows []row) error {
	s.entries = make([]drivers.Entry, 0, len(rows))
	var problems []error
	var damaged []int64
	last := s.opts.After
	for i := 0; i < len(rows) && rows[i].Position <= s.next; i++ {
		r := &rows[i]
		if due := v.ledger.Next(last); due < r.Position {
			problems = append(problems, l.missingRow(due))
		}
		switch {
		case r.Position <= last:
			return l.corrupt("log", "its index returns position %d after %d", r.Position, last)
		case !v.ledger.Has(r.Position):
			if s.report != nil {
				s.report(fmt.Sprintf("table %s.log: the row at position %d was scrubbed, but exists: delete it", l.opts.Name, r.Position))
			}
		case !v.intact(r):
			problems = append(problems, l.badRow(r.Position))
		default:
			if r.badValue {
				r.Value, r.Damaged, damaged = nil, true, append(damaged, r.Position)
			}
			if s.opts.Times && r.closes {
				r.Written = r.written.UnixMilli()
			}
			s.entries = append(s.entries, r.Entry)
		}
		last = r.Position
	}
	if due := v.ledger.Next(last); due <= s.next {
		problems = append(problems, l.missingRow(due))
	}
	if len(damaged) > 0 && !s.opts.Damaged {
		problems = append(problems, l.damagedValues(damaged))
	}
	for _, err := range problems {
		if s.report == nil {
			return err
		}
		s.report(err.Error())
	}
	return nil
}

// wanted returns the upper bound and the row limit of the next read.
func (s *slice) wanted() (upTo, most int64) {
	n := min(max(s.span, metaRows), s.opts.UpTo-s.opts.After)
	return s.opts.After + n, min(metaRows, n)
}

// advance sets the start (s.next) and the width (s.span) of the next read's range. The width adapts to the holes in the log:
//   - If the last read reached its row limit, the width becomes the range of positions that its rows covered.
//   - If the last read returned less than half of the limit, the width doubles, to cross large holes faster.
func (s *slice) advance(rows []row, upTo, most int64) {
	n := int64(len(rows))
	s.next = upTo
	if n == most {
		s.next = rows[n-1].Position
		s.span = s.next - s.opts.After
	} else if n < most/2 {
		s.span = 2 * max(s.span, metaRows)
	}
}

// Load implements drivers.Shared. It reads from one snapshot, so vacuum cannot remove dead rows until Load returns.
//
// In a Database the snapshot ends after 30 s. Load then goes on with the same entries. It returns drivers.ErrScrubbed if one of the
// remaining entries is scrubbed.
func (l *Log) Load(ctx context.Context, values bool, fn func([]drivers.Entry) error) (drivers.Bounds, error) {
	return l.load(ctx, slice{opts: drivers.ScanOptions{Values: values}}, fn)
}

// LoadDamaged implements drivers.DamageLoader.
func (l *Log) LoadDamaged(ctx context.Context, fn func([]drivers.Entry) error) (drivers.Bounds, error) {
	return l.load(ctx, slice{opts: drivers.ScanOptions{Values: true, Damaged: true}}, fn)
}

// load scans the whole log in one snapshot.
func (l *Log) load(ctx context.Context, s slice, fn func([]drivers.Entry) error) (drivers.Bounds, error) {
	if err := l.begin(ctx); err != nil {
		return drivers.Bounds{}, fmt.Errorf("load: %w", err)
	}
	defer l.end()
	f, v, err := l.beginLoad(ctx)
	if err != nil {
		return drivers.Bounds{}, fmt.Errorf("load: %w", classify(err))
	}
	defer f.close()
	s.ledger = v.ledger
	if l.db != nil && l.frozen == nil {
		defer time.AfterFunc(l.opts.snapshotTime, f.close).Stop()
	}
	for s.opts.UpTo = v.last.Position; s.opts.After < s.opts.UpTo; s.opts.After = s.next {
		err := f.exchange(ctx, func(ctx context.Context, c *pgconn.PgConn) error { return s.read(ctx, c, l) })
		if errors.Is(err, errExpired) {
			err = l.read(ctx, func(ctx context.Context, c *pgconn.PgConn) error { return s.readAsOf(ctx, c, l, v) })
		}
		if err != nil {
			return drivers.Bounds{}, fmt.Errorf("load: %w", classify(err))
		}
		if len(s.entries) > 0 {
			if err := fn(s.entries); err != nil {
				return drivers.Bounds{}, err
			}
		}
	}
	return v.bounds(), nil
}

// beginLoad begins a snapshot, and reads its view with the whole ledger. On success the caller must close the snapshot.
func (l *Log) beginLoad(ctx context.Context) (f *snapshotTx, v *view, err error) {
	defer func() { // also after a panic, because other logs may need the connection
		if f != nil && v == nil {
			f.close()
		}
	}()
	if f, err = l.snapshot(ctx, laneLoads); err != nil {
		return nil, nil, err
	}
	if err := l.readTimeline(ctx, f); err != nil {
		return f, nil, err
	}
	err = f.exchange(ctx, func(ctx context.Context, c *pgconn.PgConn) (err error) {
		v, err = l.readView(ctx, c, &viewQuery{above: everywhere})
		return err
	})
	return f, v, err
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

// snapshotTx is a read-only transaction that sees one state of the log.
type snapshotTx struct {
	log  *Log
	mu   *sync.Mutex // guards conn; in a read-only log, every snapshotTx shares this mutex and conn with Log.frozen
	conn *conn       // nil once the transaction has ended
}

// snapshotSQL begins a snapshotTx. Its first SELECT takes the snapshot. The idle timeout is off, because the reader may pause.
var snapshotSQL = beginReadSQL + "; " + tuneSQL + "; " + noIdleTimeoutSQL

// snapshot begins a read-only transaction. The caller must close it.
func (l *Log) snapshot(ctx context.Context, in lane) (*snapshotTx, error) {
	if l.frozen != nil {
		return &snapshotTx{log: l, mu: l.frozen.mu, conn: l.frozen.conn}, nil
	}
	for t := l.newRetrier(in); ; {
		c, err := l.acquire(ctx, in)
		if err != nil {
			return nil, err
		}
		f := &snapshotTx{log: l, mu: new(sync.Mutex), conn: c}
		err = f.exchange(ctx, func(ctx context.Context, c *pgconn.PgConn) error { return run(ctx, c, snapshotSQL) })
		l.recordResult(c.pg(), err)
		if err == nil {
			return f, nil
		}
		if f.close(); !t.again(ctx, err) {
			return nil, l.finalError(ctx, err)
		}
	}
}

// exchange runs fn in the transaction. It does not retry, because the snapshot cannot be restarted.
func (f *snapshotTx) exchange(ctx context.Context, fn func(context.Context, *pgconn.PgConn) error) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	if err := f.log.usable(ctx); err != nil { // check under the lock, because Log.Close releases the connection of Log.frozen
		return err
	}
	if f.conn == nil {
		return errExpired
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), f.log.opts.Answer)
	defer cancel()
	return fn(ctx, f.conn.pg())
}

// close ends the transaction and releases its connection. In a read-only log, every snapshotTx shares the transaction of Log.frozen.
// Only closing Log.frozen itself ends that transaction.
func (f *snapshotTx) close() {
	f.mu.Lock()
	defer f.mu.Unlock()
	if l := f.log; l.frozen != nil && l.frozen != f || f.conn == nil {
		return
	}
	f.log.abandon(f.conn)
	f.conn = nil
}

// errExpired means that a Load in a Database has had to end its snapshot, which it may keep only for a bounded time.
var errExpired = errors.New("the snapshot has ended")

// readAsOf is like slice.read, for a Load whose snapshot has ended. The parameter "then" is the view of that snapshot.
//
// Rows never change. So the slice is the one that the snapshot had, if the log still has the snapshot's last batch, and both ledgers list
// the same positions in the slice.
func (s *slice) readAsOf(ctx context.Context, c *pgconn.PgConn, l *Log, then *view) error {
	return inSnapshot(ctx, c, func() error {
		if err := s.read(ctx, c, l); err != nil {
			return err
		}
		now := s.view
		overtaken := fmt.Errorf("%w: the log was compacted while it was read for more than %v: try again", drivers.ErrScrubbed, l.opts.snapshotTime)
		if !now.ledger.Has(then.last.Position) {
			return overtaken
		}
		for at := s.opts.After; at < min(s.next, max(now.mark, then.mark)); at = then.ledger.Next(at) {
			if min(then.ledger.Next(at), s.next+1) != min(now.ledger.Next(at), s.next+1) {
				return overtaken
			}
		}
		var last row
		err := query(ctx, c, l.checkStatement(then.bounds().End), func(values [][]byte) error {
			last = decodeRow(values)
			return nil
		})
		if err == nil && last.batch != then.last.batch {
			return drivers.ErrDiverged
		}
		return err
	})
}

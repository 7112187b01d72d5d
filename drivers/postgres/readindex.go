package postgres

import (
	"context"
	"fmt"
	"time"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/keelson-io/keelson/drivers"
)

const (
	// sliceSQL reads up to $2 rows after position $1. It stops early, after the row at which the total size reaches $3 bytes. There is
	// no upper bound on the position, so that the planner uses the primary key. octet_length is cheap, because it does not read the
	// value.
	sliceSQL = `SELECT ` + rowColumns + `, value FROM (
	SELECT *, sum(octet_length(meta) + octet_length(value)) OVER (ORDER BY position) - octet_length(meta) - octet_length(value) AS before
	FROM (SELECT * FROM {schema}.log WHERE position > $1 ORDER BY position LIMIT $2) rows
) slice WHERE before < $3 ORDER BY position`
)

// These limits bound one read of entries with their values.
const (
	sliceRows  = 2000
	sliceBytes = 2 << 20
)

// headQuery reads the log's bounds. If the field "entries" is set, the query also reads the entries after known.Position.
type headQuery struct {
	log     *Log
	entries bool
	known   drivers.End // the query reads the entries that follow this end; usually tailCache.tailEnd
	version uint64      // tailCache.version when the query was created

	view   view // it has no ledger
	bounds drivers.Bounds
	// The field "follows" is set if q.known is still valid, and the rows after it are intact. q.known is valid if the row at
	// known.Position is the last row of the batch known.Batch.
	follows bool
	rows    collector
	// unreadable is set if the database has refused to read the entries. The query then reads only the bounds.
	unreadable bool
}

// newHeadQuery returns a query that starts after the last cached batch.
func (l *Log) newHeadQuery(entries bool) *headQuery {
	q := &headQuery{log: l, entries: entries}
	q.known, q.version = l.cache.snapshot()
	return q
}

// run sends the given statements and then the query, in one round trip.
func (q *headQuery) run(ctx context.Context, c *pgconn.PgConn, before ...statement) error {
	l := q.log
	statements := before
	check, slice := -1, -1
	if q.entries && !q.unreadable {
		// Read the rows first, and the scrub mark after them. Then any hole among the rows is at or below that mark.
		check, slice = len(statements), len(statements)+1
		statements = append(statements, l.checkStatement(q.known), l.sliceStatement(q.known.Position))
	}
	head := len(statements)
	statements = append(statements, statement{sql: l.sql.head})
	q.follows = q.known.Position == 0 && !q.unreadable
	q.rows, q.view = collector{last: q.known.Position}, view{}
	var rows []row
	_, err := pipeline(ctx, c, statements, func(i int, values [][]byte) error {
		switch i {
		case check:
			r := decodeRow(values)
			q.follows = r.closes && r.batch == q.known.Batch
		case slice:
			rows = append(rows, decodeRow(values))
		case head:
			return q.view.decode(values)
		}
		return nil
	})
	if unreadable(err) && q.entries && !q.unreadable {
		rollBack(ctx, c)
		q.unreadable = true
		return q.run(ctx, c, before...)
	}
	if err != nil {
		return err
	}
	// These statements may have seen different states, so a hole or a row without checksums proves no damage. Follow finds that out.
	if q.rows.add(l, q.view.head, rows) != nil {
		q.follows = false
	}
	q.bounds = q.view.bounds()
	return l.verify(&q.view)
}

func (l *Log) checkStatement(at drivers.End) statement {
	return statement{l.sql.check, []param{int8Param(at.Position)}}
}

func (l *Log) sliceStatement(after int64) statement {
	return statement{l.sql.slice, []param{int8Param(after), int8Param(sliceRows), int8Param(sliceBytes)}}
}

// publish stores the result in the cache, and wakes the waiting Follow calls.
func (q *headQuery) publish() {
	l := q.log
	l.answeredAt.Store(int64(time.Since(l.opened)))
	l.fence.Store(q.view.fence)
	if h := q.view.head; h != *l.head.Load() {
		l.head.Store(&h)
	}
	var batches []*drivers.Batch
	// Cache the batches only if they directly follow q.known. They must also be above the scrub mark, because entries at or below the
	// mark may be missing.
	if q.entries && q.follows && q.bounds.Scrubbed <= q.known.Position {
		batches = q.rows.batches
	}
	if len(batches) > 0 {
		l.newsAt.Store(int64(time.Since(l.opened)))
	}
	l.cache.update(q, batches)
}

// ReadIndex implements drivers.Log. Its callers share queries (endqueries.go).
func (l *Log) ReadIndex(ctx context.Context) (drivers.Bounds, error) {
	if err := l.begin(ctx); err != nil {
		return drivers.Bounds{}, fmt.Errorf("read index: %w", err)
	}
	defer l.end()
	q := l.endQueries.join(l)
	select {
	case <-q.done:
	case <-ctx.Done():
		return drivers.Bounds{}, fmt.Errorf("read index: %w", ctx.Err())
	case <-l.closed:
		return drivers.Bounds{}, fmt.Errorf("read index: %w", drivers.ErrClosed)
	}
	if q.err != nil {
		return drivers.Bounds{}, fmt.Errorf("read index: %w", classify(q.err))
	}
	return q.bounds, nil
}

// readBounds resolves any uncertain write, and reads the log's bounds. It also caches new entries from other servers.
func (l *Log) readBounds(ctx context.Context) (bounds drivers.Bounds, err error) {
	in := laneQuick
	if l.unresolved.Load() != 0 {
		in = laneWrites
	}
	err = l.exchangeIn(ctx, in, func(ctx context.Context, c *pgconn.PgConn) error {
		if l.unresolved.Load() != 0 {
			if err := l.resolve(ctx, c); err != nil {
				return err
			}
		}
		q, start := l.newHeadQuery(l.expectsNews()), time.Now()
		if err := q.run(ctx, c); err != nil {
			return err
		}
		l.pace.Trip(time.Since(start))
		q.publish()
		bounds = q.bounds
		if l.frozen != nil {
			return nil // read no entries, because an unreadable one would end the snapshot
		}
		news := l.cache.lacks(q.bounds.End)
		l.busy.Store(news || len(q.rows.batches) > 0)
		if !news || q.entries || l.mayBeOwn(bounds.End) {
			return nil
		}
		more := l.newHeadQuery(true)
		if err := more.run(ctx, c); err != nil {
			return err
		}
		more.publish()
		return nil
	})
	return bounds, err
}

// mayBeOwn reports whether an end may be that of this log's running append. Entries of other servers must be read with the bounds.
// Otherwise the store would read them while it waits for a turn, and that turn may take the last session of a pooler.
func (l *Log) mayBeOwn(end drivers.End) bool {
	id := l.lastAppend.Load()
	return id != nil && *id == end.Batch || l.currentStream() != nil
}

// expectsNews reports whether a query for the bounds should also ask for new entries. That costs less than a second round trip to a
// distant database. While appends are in flight, the new entries are this log's own.
func (l *Log) expectsNews() bool {
	recent := time.Since(l.opened)-time.Duration(l.newsAt.Load()) < time.Second
	if l.currentStream() != nil {
		return false
	}
	return l.busy.Load() || recent && l.pace.Reads().Depth > 1 || l.cache.lacks(l.cache.knownEnd())
}

// resolve settles the outcome of all uncertain writes. It durably increments the fence in the head row, so that none of these writes can
// take effect later. If an uncertain write did commit, the increment also makes it durable: a synchronous standby that
// confirms the increment has received all earlier commits too.
func (l *Log) resolve(ctx context.Context, c *pgconn.PgConn) error {
	defer l.watchLockHolder(ctx, c)()
	doubt := l.unresolved.Load()
	takeWarning(c)
	_, err := pipeline(ctx, c, []statement{{sql: beginUpkeepSQL}, {sql: l.sql.fence}, {sql: commitSQL}}, nil)
	if err != nil {
		return fmt.Errorf("find the outcome of a write: %w", err)
	}
	if w := takeWarning(c); w != "" {
		return fmt.Errorf("find the outcome of a write: warning from the database: %s", w)
	}
	// Clear l.unresolved, unless another write has ended with an unknown outcome meanwhile.
	l.unresolved.CompareAndSwap(doubt, 0)
	return nil
}

package postgres

import (
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/keelson-io/keelson/drivers"
)

const (
	// headSQL reads the scrub mark, the fence and the last row, using primary keys.
	headSQL = `SELECT h.scrubbed, h.fence, l.position, l.batch FROM {schema}.head h
LEFT JOIN LATERAL (SELECT position, batch FROM {schema}.log ORDER BY position DESC LIMIT 1) l ON true WHERE h.id = 1`

	// sliceSQL reads up to $2 rows after position $1. It stops early, after the row at which the total size reaches $3 bytes. There is
	// no upper bound on the position, so that the planner uses the primary key. octet_length is cheap, because it does not read the
	// value.
	sliceSQL = `SELECT position, kind, batch, written, server, meta, value FROM (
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

	bounds drivers.Bounds
	fence  int64
	// The field "follows" is set if q.known is still valid: the row at known.Position is the last row of the batch known.Batch.
	follows bool
	// The field "gone" means that there is no row at known.Position. Only headQuery.more sets this field.
	gone bool
	rows collector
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
	if q.entries {
		// Read the rows first, and the scrub mark after them. Then any hole among the rows is at or below that mark (rule P5).
		check, slice = len(statements), len(statements)+1
		statements = append(statements, l.checkStatement(q.known), l.sliceStatement(q.known.Position))
	}
	head := len(statements)
	statements = append(statements, statement{sql: l.sql.head})
	q.follows, q.rows = q.known.Position == 0, collector{}
	_, err := pipeline(ctx, c, statements, func(i int, row [][]byte) error {
		cols := columns{row: row}
		switch i {
		case check:
			id, closes := cols.uuid()
			q.follows = closes && id == q.known.Batch
			return cols.err("log")
		case slice:
			return q.rows.add(row)
		case head:
			q.bounds.Scrubbed, q.fence = cols.int8(), cols.int8()
			q.bounds.End.Position = cols.int8()
			q.bounds.End.Batch, _ = cols.uuid()
			if cols.bad || q.bounds.End.Position > 0 && q.bounds.End.Batch == (drivers.BatchID{}) {
				return fmt.Errorf("%w: the log's last row, at position %d, does not end a batch", drivers.ErrCorrupt, q.bounds.End.Position)
			}
		}
		return nil
	})
	return err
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
	l.fence.Store(q.fence)
	var batches []*drivers.Batch
	// Cache the batches only if they directly follow q.known. They must also be above the scrub mark, because entries at or below the
	// mark may be missing.
	if q.entries && q.follows && q.bounds.Scrubbed <= q.known.Position {
		batches = q.rows.batches
	}
	l.cache.update(q, batches)
}

// ReadIndex implements drivers.Log. All callers that arrive while a query is running share the next query.
func (l *Log) ReadIndex(ctx context.Context) (drivers.Bounds, error) {
	if err := l.begin(ctx); err != nil {
		return drivers.Bounds{}, fmt.Errorf("read index: %w", err)
	}
	defer l.end()
	f := l.flights.join(l)
	select {
	case <-f.done:
	case <-ctx.Done():
		return drivers.Bounds{}, fmt.Errorf("read index: %w", ctx.Err())
	case <-l.closed:
		return drivers.Bounds{}, fmt.Errorf("read index: %w", drivers.ErrClosed)
	}
	if f.err != nil {
		return drivers.Bounds{}, fmt.Errorf("read index: %w", classify(f.err))
	}
	return f.bounds, nil
}

// flights lets concurrent calls of ReadIndex share queries. While one query runs, new callers wait together for the next query.
type flights struct {
	mu      sync.Mutex
	next    *flight
	running bool
}

// flight is one query whose result several callers share.
type flight struct {
	done   chan struct{}
	bounds drivers.Bounds
	err    error
}

// join returns the next shared query, which has not started yet.
func (f *flights) join(l *Log) *flight {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.next == nil {
		f.next = &flight{done: make(chan struct{})}
	}
	joined := f.next
	if !f.running {
		f.running = true
		l.calls.Add(1) // cannot race with Close's Wait, because the caller is still counted in l.calls
		go f.run(l)
	}
	return joined
}

// run executes one shared query after another, until no caller is waiting.
func (f *flights) run(l *Log) {
	defer l.calls.Done()
	for {
		f.mu.Lock()
		now := f.next
		f.next = nil
		f.running = now != nil
		f.mu.Unlock()
		if now == nil {
			return
		}
		now.bounds, now.err = l.readBounds(context.Background())
		close(now.done)
	}
}

// readBounds resolves any uncertain write, and reads the log's bounds. It also caches new entries from other servers.
func (l *Log) readBounds(ctx context.Context) (bounds drivers.Bounds, err error) {
	err = l.exchange(ctx, func(ctx context.Context, c *pgconn.PgConn) error {
		if l.unresolved.Load() != 0 {
			if err := l.resolve(ctx, c); err != nil {
				return err
			}
		}
		q := l.newHeadQuery(l.busy.Load())
		if err := q.run(ctx, c); err != nil {
			return err
		}
		q.publish()
		bounds = q.bounds
		news := l.cache.lacks(q.bounds.End)
		if l.busy.Store(news || len(q.rows.batches) > 0); !news || q.entries || len(l.appending) > 0 {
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

// resolve settles the outcome of all uncertain writes. It durably increments the fence in the head row, so that none of these writes can
// take effect later (rule P3). If an uncertain write did commit, the increment also makes it durable: a synchronous standby that
// confirms the increment has received all earlier commits too.
func (l *Log) resolve(ctx context.Context, c *pgconn.PgConn) error {
	defer l.watchLockHolder(ctx)()
	doubt := l.unresolved.Load()
	takeWarning(c)
	_, err := pipeline(ctx, c, []statement{{sql: beginSQL}, {sql: l.sql.fence}, {sql: commitSQL}}, nil)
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

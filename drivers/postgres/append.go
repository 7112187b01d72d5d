package postgres

import (
	"context"
	"errors"
	"fmt"
	"math"
	"time"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/contain"
	"github.com/keelson-io/keelson/internal/base/wait"
)

const (
	// beginSQL forces READ COMMITTED, even if the role has another default. An append checks the log's end after it gets the head row's
	// lock. That check must see all commits made while the append waited for the lock.
	beginSQL = "BEGIN ISOLATION LEVEL READ COMMITTED"
	// beginUpkeepSQL overrides default_transaction_read_only. It is only for the list of servers and the fence. They hold no data and do
	// not grow, and a server cannot go on serving reads without them.
	beginUpkeepSQL = beginSQL + " READ WRITE"

	// insertSQL appends one part of a batch. Only large batches have several parts. The statement inserts rows only if the log's last
	// row matches $1 and $2, and the fence matches $10. These checks run before the first row is inserted. They use primary keys,
	// regardless of the planner's statistics.
	//   - $1, $2: the expected position and batch ID of the log's last row. $2 is NULL for all parts but the first, because only a
	//     batch's last row has an ID.
	//   - $3: the index (from 1) of the entry that ends the batch, or 0 if this is not the last part.
	//   - $4, $5, $6: the batch's ID, time and server, which are stored only with that entry.
	//   - $7, $8, $9: the entries.
	//   - $10: the expected fence, a counter in the head row that rejects delayed writes.
	//   - $11: the entries' checksums.
	insertSQL = `INSERT INTO {schema}.log (position, kind, batch, written, server, meta, value, sums)
SELECT $1 + e.n, e.kind, CASE WHEN e.n = $3 THEN $4 END, CASE WHEN e.n = $3 THEN $5 END, CASE WHEN e.n = $3 THEN $6 END, e.meta, e.value, e.sums
FROM ROWS FROM (unnest($7::smallint[]), unnest($8::bytea[]), unnest($9::bytea[]), unnest($11::bigint[])) WITH ORDINALITY AS e (kind, meta, value, sums, n)
WHERE coalesce((SELECT max(position) FROM {schema}.log), 0) = $1
AND ($1 = 0 OR EXISTS (SELECT FROM {schema}.log WHERE position = $1 AND batch IS NOT DISTINCT FROM $2))
AND EXISTS (SELECT FROM ` + headTable + ` WHERE h.id = 1 AND fence = $10)`
)

// These limits keep each INSERT small, so that it reaches the database quickly even on a slow network. If an INSERT took longer than
// stoppedAfter, other servers would treat the sender as frozen and terminate its connection. An INSERT of a single entry may exceed
// insertBytes.
const (
	insertRows  = 8192
	insertBytes = 1 << 20
)

// Append implements drivers.Log. A batch that fits into one statement takes one round trip, including COMMIT, because the database
// itself checks the log's end. Such a batch also takes one round trip after Hold.
func (l *Log) Append(ctx context.Context, after drivers.End, batch *drivers.Batch) error {
	if err := batch.Validate(); err != nil {
		return fmt.Errorf("append: %w: %w", errRefused, err)
	}
	if err := l.begin(ctx); err != nil {
		return fmt.Errorf("append: %w", err)
	}
	defer l.end()
	t := l.turn.Swap(nil)
	if t == nil {
		if err := l.take(ctx, l.appending); err != nil {
			return fmt.Errorf("append: %w", err)
		}
	}
	defer func() { <-l.appending }()
	err := l.writable(ctx)
	if err == nil {
		l.lastAppend.Store(new(batch.ID))
		a := appender{log: l, after: after, batch: batch, parts: parts(batch.Entries)}
		if err = a.run(ctx, t); err == nil {
			l.committed(a.end())
		}
	} else if t != nil {
		t.rollback()
	}
	if err != nil {
		return fmt.Errorf("append after %d: %w", after.Position, classify(err))
	}
	return nil
}

// parts splits entries into groups that each fit into one INSERT.
func parts(entries []drivers.Entry) (parts [][]drivers.Entry) {
	from, size := 0, 0
	for i := range entries {
		n := len(entries[i].Meta) + len(entries[i].Value)
		if i > from && (i-from == insertRows || size+n > insertBytes) {
			parts = append(parts, entries[from:i])
			from, size = i, 0
		}
		size += n
	}
	return append(parts, entries[from:])
}

type appender struct {
	log   *Log
	after drivers.End
	batch *drivers.Batch
	parts [][]drivers.Entry
}

// possible reports whether any log can end at a.after, and have room for the batch.
func (a *appender) possible() bool {
	return a.after == drivers.End{} || a.after.Position > 0 && a.after.Position <= math.MaxInt64-int64(len(a.batch.Entries))
}

func (a *appender) end() drivers.End {
	return drivers.End{Position: a.after.Position + int64(len(a.batch.Entries)), Batch: a.batch.ID}
}

// run appends the batch. It retries only if the failed attempt certainly wrote nothing. The parameter t is the transaction that Hold
// began, or nil.
func (a *appender) run(ctx context.Context, t *turn) error {
	l := a.log
	if !a.possible() {
		if t != nil {
			t.rollback()
		}
		return drivers.ErrConflict
	}
	if t != nil {
		return a.inTurn(ctx, t)
	}
	for retry := l.newRetrier(laneWrites); ; {
		// Repeat this check before each attempt. If a concurrent scrub ends with an unknown outcome, the log stops accepting writes.
		if err := l.writable(ctx); err != nil {
			return err
		}
		c, err := l.acquire(ctx, retry.lane)
		if err != nil {
			return err
		}
		fence := l.fence.Load()
		var found int64
		err = l.withConn(ctx, c, func(ctx context.Context, pc *pgconn.PgConn) (err error) {
			start := time.Now()
			if found, err = a.withoutTurn(ctx, pc, fence); err == nil {
				l.pace.Work(time.Since(start) - l.pace.Distance())
			}
			return err
		})
		switch {
		case errors.Is(err, drivers.ErrConflict) && found != fence:
			// The cached fence was stale, and that alone may have caused the conflict. Retry with the current fence.
			l.fence.Store(found)
			continue
		case err == nil, errors.Is(err, drivers.ErrConflict):
			return err
		case errors.Is(err, drivers.ErrUncertain):
			// The batch may be in the log. A retry would then meet a conflict, and tell the caller that nothing was written.
			return err
		}
		if !retry.again(ctx, err) {
			return err
		}
	}
}

// withoutTurn appends when there was no earlier Hold, so it must lock the head row itself. It returns the value of the fence in that
// row. The fence is a counter that rejects delayed writes.
func (a *appender) withoutTurn(ctx context.Context, c *pgconn.PgConn, fence int64) (found int64, err error) {
	defer a.log.watchLockHolder(ctx, c)()
	takeWarning(c)
	first := append([]statement{{sql: beginSQL}, {sql: a.log.sql.lock}}, a.part(0, fence)...)
	touched, err := pipeline(ctx, c, first, func(i int, row [][]byte) error {
		if i == 1 {
			cols := columns{row: row}
			found = cols.int8()
			return cols.err("head")
		}
		return nil
	})
	if err != nil {
		return found, a.failed(err, 0)
	}
	return found, a.finish(ctx, c, touched[2], fence)
}

// inTurn appends in the transaction that Hold began. That transaction has already locked the head row.
func (a *appender) inTurn(ctx context.Context, t *turn) error {
	if t.bounds.End != a.after {
		t.rollback()
		return drivers.ErrConflict
	}
	l := a.log
	return l.withConn(ctx, t.conn, func(ctx context.Context, c *pgconn.PgConn) error {
		defer t.timer.Stop()
		takeWarning(c)
		touched, err := pipeline(ctx, c, a.part(0, t.fence), nil)
		if err != nil {
			return a.failed(err, 0)
		}
		return a.finish(ctx, c, touched[0], t.fence)
	})
}

// part returns the statements for part i of the batch: an INSERT, and also COMMIT if the part is the last.
func (a *appender) part(i int, fence int64) []statement {
	if i == len(a.parts)-1 {
		return []statement{a.insert(i, fence), {sql: commitSQL}}
	}
	return []statement{a.insert(i, fence)}
}

func (a *appender) insert(i int, fence int64) statement {
	base := a.after.Position
	for _, p := range a.parts[:i] {
		base += int64(len(p))
	}
	before, closing := uuidParam(a.after.Batch), int64(0)
	if i > 0 {
		before = nullParam(oidUUID)
	}
	last := i == len(a.parts)-1
	var closingBytes []byte
	if last {
		closing, closingBytes = int64(len(a.parts[i])), closingOf(a.batch)
	}
	e := entryParams(a.parts[i])
	return statement{a.log.sql.insert, []param{int8Param(base), before, int8Param(closing), uuidParam(a.batch.ID), timeParam(a.batch.Time),
		int8Param(int64(a.batch.Server)), e[0], e[1], e[2], int8Param(fence), sumsParam(base, a.parts[i], closingBytes)}}
}

// finish checks the row count of the first part, and then inserts the remaining parts and commits the batch.
func (a *appender) finish(ctx context.Context, c *pgconn.PgConn, inserted, fence int64) error {
	if inserted == 0 {
		return drivers.ErrConflict
	}
	for i := 1; i < len(a.parts); i++ {
		if before := a.parts[i-1]; inserted != int64(len(before)) {
			return a.log.markUncertain(fmt.Errorf("%d rows of %d were inserted", inserted, len(before)))
		}
		// Each part gets its own timeout of Options.Answer.
		pctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), a.log.opts.Answer)
		touched, err := pipeline(pctx, c, a.part(i, fence), nil)
		cancel()
		if err != nil {
			return a.failed(err, i)
		}
		inserted = touched[0]
	}
	if last := a.parts[len(a.parts)-1]; inserted != int64(len(last)) {
		// Treat a wrong row count as an unknown outcome. A real PostgreSQL never returns a wrong count, because the transaction holds the
		// head row's lock and inserts all parts itself.
		return a.log.markUncertain(fmt.Errorf("%d rows of %d were inserted", inserted, len(last)))
	}
	// Postgres reports success, and only warns, if its wait for a synchronous standby is interrupted. A failover could lose that commit.
	if w := takeWarning(c); w != "" {
		return a.log.markUncertain(fmt.Errorf("warning from the database: %s", w))
	}
	return nil
}

// failed classifies err as a conflict, a definite failure or an unknown outcome. The error occurred while part i was sent.
func (a *appender) failed(err error, i int) error {
	committing := i == len(a.parts)-1
	switch {
	case code(err) == codeUniqueViolation:
		return fmt.Errorf("%w: %w", drivers.ErrConflict, err)
	case !committing || aborted(err): // COMMIT was never sent, or the database says that it has rolled back
		return err
	}
	return a.log.markUncertain(err)
}

// committed records an append by this log, and asks Run to notify the other servers.
func (l *Log) committed(end drivers.End) {
	l.cache.committed(end)
	switch {
	case !l.hasPeers.Load():
	case l.db != nil:
		l.db.notify(l)
	default:
		wait.Nudge(l.appended)
	}
}

// turnTime is how long Hold may keep the head row locked without an Append. It is a little shorter than
// idle_in_transaction_session_timeout (see wire.go).
const turnTime = 1500 * time.Millisecond

// turn is the transaction that Hold begins. It holds the head row's lock, so no other server can append.
type turn struct {
	log    *Log
	conn   *conn
	bounds drivers.Bounds
	fence  int64
	timer  *time.Timer // releases the lock if no Append follows within turnTime
}

// Hold implements drivers.Shared. One round trip takes the lock, and reads the bounds and the new entries.
func (l *Log) Hold(ctx context.Context) (drivers.Turn, error) {
	if err := l.begin(ctx); err != nil {
		return nil, fmt.Errorf("hold: %w", err)
	}
	defer l.end()
	if err := l.take(ctx, l.appending); err != nil {
		return nil, fmt.Errorf("hold: %w", err)
	}
	t, err := l.hold(ctx)
	if err != nil {
		<-l.appending
		return nil, fmt.Errorf("hold: %w", classify(err))
	}
	return t, nil
}

func (l *Log) hold(ctx context.Context) (*turn, error) {
	for retry := l.newRetrier(laneWrites); ; {
		if err := l.writable(ctx); err != nil {
			return nil, err
		}
		c, err := l.acquire(ctx, retry.lane)
		if err != nil {
			return nil, err
		}
		t := &turn{log: l, conn: c}
		if err = t.begin(ctx); err == nil {
			t.timer = time.AfterFunc(turnTime, t.Release)
			l.turn.Store(t)
			return t, nil
		}
		if !retry.again(ctx, err) {
			return nil, l.finalError(ctx, err)
		}
	}
}

// begin locks the head row and reads the new entries. On failure it releases the connection.
func (t *turn) begin(ctx context.Context) error {
	l, pc := t.log, t.conn.pg()
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), l.opts.Answer)
	defer cancel()
	held := false
	defer func() { // also after a panic, because other logs may need the connection
		if !held {
			rollBack(ctx, pc)
			t.conn.Release()
		}
	}()
	l.setUpSession(ctx, t.conn)
	defer l.watchLockHolder(ctx, pc)()
	q := l.newHeadQuery(true)
	lock := []statement{{sql: beginSQL}, {sql: l.sql.lock}}
	if l.db != nil {
		lock = append(lock, statement{sql: patientSQL}) // the append in a turn is not tried again in another lane
	}
	err := q.run(ctx, pc, lock...)
	l.recordResult(pc, err)
	if err != nil {
		return err
	}
	t.bounds, t.fence = q.bounds, q.view.fence
	q.publish()
	held = true
	return nil
}

// Bounds implements drivers.Turn.
func (t *turn) Bounds() drivers.Bounds { return t.bounds }

// Release implements drivers.Turn.
func (t *turn) Release() {
	if !t.log.turn.CompareAndSwap(t, nil) {
		return // Append or an earlier Release has already ended the turn
	}
	t.rollback()
	<-t.log.appending
}

// rollback ends the turn's transaction. The caller must have removed the turn from Log.turn.
func (t *turn) rollback() {
	t.timer.Stop()
	t.log.abandon(t.conn)
}

const (
	// stoppedAfter is how long a server may take to send one message or read one response while it holds the head row's lock. A slower
	// server counts as frozen. stoppedAfter must be long enough to send insertBytes on a slow network, and shorter than the writers'
	// lock_timeout.
	stoppedAfter = 3 * time.Second
	// probeInterval is the time between probes (runs of unblockSQL). A connection is terminated only if two probes see no progress.
	probeInterval = 300 * time.Millisecond

	// ownRoleSQL switches to the login role, which has the right to terminate its own connections. The session may have started under
	// another role (ALTER ROLE … SET role), which lacks that right.
	ownRoleSQL = "SELECT set_config('role', 'none', true)"

	// unblockSQL finds a database session that holds the head row's lock, blocks another transaction, and is waiting for its own client.
	// The session's state must not have changed for $1 ms. The query terminates the session if the previous probe found the same process
	// ID ($2) with the same state_change time ($3).
	//
	// To find the lock's holder, the query uses the row's xmax: the transaction that last locked or updated the row. The query never finds
	// a session whose commit waits for a synchronous standby, because that session is not waiting for its client.
	unblockSQL = `SELECT a.pid::bigint, a.state_change, CASE WHEN a.pid = $2 AND a.state_change = $3 THEN pg_terminate_backend(a.pid) ELSE false END
FROM {schema}.head h (id)
JOIN pg_locks l ON l.locktype = 'transactionid' AND l.transactionid = h.xmax AND l.mode = 'ExclusiveLock' AND l.granted
JOIN pg_stat_activity a ON a.pid = l.pid
WHERE h.id = 1 AND a.usename = session_user AND a.wait_event IN ('ClientRead', 'ClientWrite')
AND a.state_change < clock_timestamp() - $1 * interval '1 millisecond'
AND EXISTS (SELECT FROM pg_locks w WHERE w.locktype = 'transactionid' AND w.transactionid = h.xmax AND NOT w.granted)`
)

// watchLockHolder frees the head row's lock if the server that holds it has frozen. Postgres cannot do this, because none of its
// timeouts applies in the middle of a pipeline. So after a long wait, watchLockHolder terminates the frozen server's connection.
// That server's append is rolled back, and the server learns this when it resumes.
//
// Call watchLockHolder before any database call that waits for the lock. When that database call returns, call stop(), and cancel ctx
// soon afterwards. stop() only keeps the probes from starting. If they have already started, they continue until ctx ends.
func (l *Log) watchLockHolder(ctx context.Context, c *pgconn.PgConn) (stop func() bool) {
	return l.watchLockHolderIn(ctx, sessionOf(c))
}

// watchLockHolderIn is for a caller that must not touch the connection.
func (l *Log) watchLockHolderIn(ctx context.Context, session *prepared) (stop func() bool) {
	after := stoppedAfter - probeInterval
	if l.db != nil {
		if session.brief {
			return func() bool { return true }
		}
		after = probeInterval // the call may have queued for its place, and unblockSQL itself checks how long the holder has stalled
	}
	return time.AfterFunc(after, func() {
		defer contain.Catch(l.guard())
		var s suspect
		for ; ctx.Err() == nil; wait.Sleep(ctx, probeInterval) {
			l.unblock(ctx, &s)
		}
	}).Stop
}

// suspect is a connection that holds the head row's lock and seems to have stopped.
type suspect struct {
	pid   int64
	since int64 // when its last message began (pg_stat_activity.state_change), in microseconds by the database's clock
}

// unblock runs unblockSQL once. It terminates the connection s if s has made no progress since the previous call.
func (l *Log) unblock(ctx context.Context, s *suspect) {
	if l.begin(ctx) != nil {
		return
	}
	defer l.end()
	before, ended := *s, false
	err := l.exchangeIn(ctx, laneProbe, func(ctx context.Context, c *pgconn.PgConn) error {
		since := int8Param(before.since)
		since.oid = oidTimestamptz
		probe := statement{l.q(unblockSQL), []param{int8Param((stoppedAfter - probeInterval).Milliseconds()), int8Param(before.pid), since}}
		first := statement{sql: ownRoleSQL}
		if l.db != nil {
			first.sql += briefWait
		}
		_, err := pipeline(ctx, c, []statement{first, probe}, func(i int, row [][]byte) error {
			if i == 0 {
				return nil
			}
			cols := columns{row: row}
			s.pid, s.since = cols.int8(), cols.int8()
			ended = string(cols.next()) == "\x01"
			return cols.err("activity")
		})
		return err
	})
	switch {
	case isTransient(err):
		// Do not log: the call that waits for the lock gets the same error, and reports it.
	case err != nil:
		if l.warningDue(unblockSQL, err.Error()) {
			l.logger.Warn("a server stopped in the middle of a write and blocks all others; its connection cannot be terminated", "error", err)
		}
	case ended:
		l.logger.Warn("a server stopped in the middle of a write and blocked all others; its connection was terminated", "pid", s.pid)
	}
}

package postgres

import (
	"context"
	"time"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/keelson-io/keelson/internal/base/contain"
	"github.com/keelson-io/keelson/internal/base/wait"
)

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

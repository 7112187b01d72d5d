package postgres

import (
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/postgres/pgclient"
)

const (
	// timelineSQL returns the ID of the WAL timeline on which a primary writes. Each promotion of a standby starts a new timeline.
	timelineSQL = `substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8)`

	// stateSQL returns whether a server is read-only, and its timeline. The timeline is "" for a standby.
	stateSQL = `SELECT current_setting('transaction_read_only'), CASE WHEN pg_is_in_recovery() THEN '' ELSE ` + timelineSQL + ` END`
	// plainStateSQL is like stateSQL, for a database that reports no timeline.
	plainStateSQL = `SELECT current_setting('transaction_read_only'), CASE WHEN pg_is_in_recovery() THEN '' ELSE 'primary' END`
)

// epochs counts the changes of the database's timeline.
type epochs struct {
	mu  sync.Mutex
	now string // the latest timeline, or "" if none is known
	n   uint64
}

// observe records the timeline of a database server. If it differs from the previous timeline, a new epoch starts.
func (e *epochs) observe(timeline string) {
	e.mu.Lock()
	defer e.mu.Unlock()
	if timeline != "" && timeline != e.now {
		e.now = timeline
		e.n++
	}
}

// forget records that the database reports no timeline. If it did before, it has restarted or failed over, and a new epoch starts.
func (e *epochs) forget() {
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.now != "" {
		e.now = ""
		e.n++
	}
}

// timeline returns the timeline of the given epoch, or "" if the database reports no timelines. It returns drivers.ErrEpoch if that
// epoch is not the current one.
func (e *epochs) timeline(epoch uint64) (string, error) {
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.n != epoch {
		return "", fmt.Errorf("%w: the database's timeline is now %s", drivers.ErrEpoch, e.now)
	}
	return e.now, nil
}

// current returns the epoch, and whether the database reports timelines.
func (e *epochs) current() (epoch uint64, known bool) {
	e.mu.Lock()
	defer e.mu.Unlock()
	return e.n, e.now != ""
}

// Epoch implements drivers.Shared.
func (l *Log) Epoch() uint64 {
	n, _ := l.epochs.current()
	return n
}

// validate returns the check for each new connection, because a host name may point to another server after a failover. The check
// refuses a standby, records the timeline, and pins the connection, so that each later read proves that it runs on the primary.
//
// A read-only primary still serves reads. But if the client chooses among servers, it may be an old primary that an operator has fenced
// off, and whose data is stale. Then onlyWritable must be set.
func (l *Log) validate(onlyWritable bool) pgconn.ValidateConnectFunc {
	return func(ctx context.Context, c *pgconn.PgConn) error {
		if !l.serverAccepted.Load() {
			if err := pgclient.RefuseLookAlike(ctx, c); err != nil {
				return err
			}
			l.serverAccepted.Store(true)
		}
		row, err := queryRow(ctx, c, stateSQL)
		hidden := timelineUnavailable(err)
		if hidden {
			row, err = queryRow(ctx, c, plainStateSQL)
		}
		if err != nil {
			return err
		}
		switch readOnly, standby := row[0] == "on", row[1] == ""; {
		case standby:
			return pgconn.ErrReadOnlyConnection
		case readOnly && onlyWritable:
			return fmt.Errorf("%w: %w", pgconn.ErrReadOnlyConnection, whyReadOnly(ctx, c))
		case readOnly:
			l.readOnlyAt.Store(new(time.Now()))
		default:
			l.readOnlyAt.Store(nil)
		}
		if hidden {
			l.epochs.forget()
		} else {
			l.epochs.observe(row[1])
		}
		pgclient.Pin(c)
		return nil
	}
}

// timelineUnavailable reports whether the database refused the timeline query. This happens, for example, with Postgres-compatible
// databases that have no timeline. Aurora answers with codeWrongState, unless its wal_level is logical.
func timelineUnavailable(err error) bool {
	switch code(err) {
	case codeUndefinedFunction, codeNotSupported, codeInsufficientPrivilege, codeWrongState:
		return true
	}
	return false
}

// readTimeline records the timeline of the database server that runs the transaction f. Reading the timeline once per connection
// is not enough: behind a pooler, the database server can change while the connection stays open.
func (l *Log) readTimeline(ctx context.Context, f *snapshotTx) error {
	if _, known := l.epochs.current(); !known {
		return nil
	}
	return f.exchange(ctx, func(ctx context.Context, c *pgconn.PgConn) error {
		row, err := queryRow(ctx, c, stateSQL)
		if err == nil {
			l.epochs.observe(row[1])
		}
		l.doubtTimeline(err)
		return err
	})
}

// doubtTimeline replaces all connections if err may mean that the database no longer reports a timeline. Log.validate then finds out.
// In a Database only the shared poll does that, because a log's error may concern only its own tables.
func (l *Log) doubtTimeline(err error) {
	if timelineUnavailable(err) && (l.db == nil || l == l.db.own) {
		l.pool.Reset()
	}
}

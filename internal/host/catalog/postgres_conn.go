package catalog

import (
	"context"
	"errors"
	"strings"
	"time"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/node/datastore/pgclient"
)

const (
	// answerTime bounds one attempt, so that a database that has vanished is noticed.
	answerTime = 8 * time.Second
	// patience is how long a change is tried again while the database is away or another host holds the lock.
	patience = 20 * time.Second
	// pause lies between two attempts, and between two looks at the other hosts.
	pause = 50 * time.Millisecond
)

const (
	beginSQL = "BEGIN ISOLATION LEVEL READ COMMITTED;" + settingsSQL
	// beginUpkeepSQL overrides default_transaction_read_only for the host's own row, without which it may not even serve reads.
	beginUpkeepSQL = "BEGIN ISOLATION LEVEL READ COMMITTED READ WRITE;" + settingsSQL
)

// settingsSQL makes a transaction independent of the settings of the role, or of a session that a pooler shares.
// The lock timeout is short, because a host cannot poll while it waits. The idle timeout frees the lock of a host that hangs.
const settingsSQL = `
SELECT pg_catalog.set_config(name, value, true) FROM (VALUES
	('synchronous_commit', CASE pg_catalog.current_setting('synchronous_commit') WHEN 'remote_apply' THEN 'remote_apply' ELSE 'on' END),
	('search_path', 'pg_catalog'), ('statement_timeout', '0'), ('transaction_timeout', '0'), ('lock_timeout', '1s'),
	('idle_in_transaction_session_timeout', '8s')) AS s(name, value)
WHERE pg_catalog.current_setting(name, true) IS NOT NULL;
`

// link is the catalog's one connection. It sends only simple queries in ASCII, which every pooler passes on.
type link struct {
	config func() (*pgconn.Config, error)
	schema string // quoted

	turn   chan struct{} // full while a caller uses the fields below. Callers are served in order
	conn   *pgconn.PgConn
	closed bool
}

// final wraps an error that another attempt cannot fix.
type final struct{ error }

func (f final) Unwrap() error { return f.error }

// retry calls attempt until it succeeds or fails for good, at least twice and for up to limit.
func (l *link) retry(ctx context.Context, limit time.Duration, fn func(context.Context) error) error {
	for n, begun := 1, time.Now(); ; n++ {
		err := l.attempt(ctx, fn)
		if f, ok := errors.AsType[final](err); ok {
			return f.error
		}
		if err == nil || !transient(err) {
			return err
		}
		outOfTime := n > 1 && time.Since(begun) >= limit
		if outOfTime || !wait.Sleep(ctx, min(time.Duration(n), 10)*pause) {
			return err
		}
	}
}

// transient reports whether an error comes from the network, a restart, a failover, a lack of resources or a lock.
func transient(err error) bool {
	e, ok := errors.AsType[*pgconn.PgError](err)
	return !ok || e.Code == "55P03" || len(e.Code) == 5 && strings.Contains("08 25 40 53 57", e.Code[:2])
}

// attempt calls fn with the connection to itself, and leaves no transaction open.
func (l *link) attempt(ctx context.Context, fn func(context.Context) error) error {
	select {
	case l.turn <- struct{}{}:
		defer func() { <-l.turn }()
	case <-ctx.Done():
		return ctx.Err()
	}
	if l.closed {
		return final{errClosed}
	}
	ctx, cancel := context.WithTimeout(ctx, answerTime)
	defer cancel()
	if err := l.connect(ctx); err != nil {
		return err
	}
	err := fn(ctx)
	// Keep the connection only if it certainly still leads to the primary.
	_, keep := errors.AsType[final](err)
	if e, ok := errors.AsType[*pgconn.PgError](err); err == nil || ok && e.Code == "55P03" {
		keep = true
	}
	if keep && l.conn.TxStatus() != 'I' {
		_, failed := l.query(ctx, "ROLLBACK")
		keep = failed == nil
	}
	if !keep {
		_ = l.conn.Close(ctx)
	}
	return err
}

func (l *link) connect(ctx context.Context) error {
	if l.conn != nil && !l.conn.IsClosed() {
		return nil
	}
	config, err := l.config()
	if err != nil {
		return final{err}
	}
	check := pgclient.RequirePrimary
	if pgclient.SeeksWritable(config) {
		check = pgclient.RequireWritable // a read-only server among several may be an old primary
	}
	config = pgclient.Validating(config, check)
	if l.conn, err = pgconn.ConnectConfig(ctx, config); err == nil {
		pgclient.Pin(l.conn)
	}
	return err
}

// query runs statements, in which {schema} stands for the schema. It returns the rows of the last statement that has columns.
func (l *link) query(ctx context.Context, sql string) (rows [][]string, err error) {
	results := l.conn.Exec(ctx, pgclient.Script(l.conn, strings.ReplaceAll(sql, "{schema}", l.schema)))
	for results.NextResult() {
		r := results.ResultReader()
		if len(r.FieldDescriptions()) > 0 {
			rows = nil
		}
		for r.NextRow() && len(r.Values()) > 0 { // the proof of the primary has no columns
			var row []string
			for _, value := range r.Values() {
				row = append(row, string(value))
			}
			rows = append(rows, row)
		}
		_, _ = r.Close() // results.Close returns the error
	}
	return rows, results.Close()
}

// close runs a last query if there is a connection, and closes it.
func (l *link) close(sql string) {
	l.turn <- struct{}{}
	defer func() { <-l.turn }()
	if !l.closed && l.conn != nil {
		ctx, cancel := context.WithTimeout(context.Background(), 2*time.Second)
		defer cancel()
		_, _ = l.query(ctx, sql)
		_ = l.conn.Close(ctx)
	}
	l.closed = true
}

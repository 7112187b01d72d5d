package postgres

import (
	"context"
	"fmt"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/node/datastore/pgclient"
)

// CheckUnused returns drivers.ErrLocked while a live server has the log open. It might not notice a server that is disconnected.
func CheckUnused(ctx context.Context, opts Options) error {
	return unopened(ctx, opts, func(ctx context.Context, l *Log, c *pgconn.PgConn) error { return l.checkUnused(ctx, c) })
}

// FreezeSQL returns a statement that keeps all writers out of a log until the caller's transaction ends. Reads go on.
// The statement fails if the log has grown beyond the given position.
func FreezeSQL(name string, position int64) string {
	return fmt.Sprintf(`DO $$ BEGIN
	LOCK TABLE %[1]s.log IN SHARE MODE;
	IF EXISTS (SELECT FROM %[1]s.log WHERE position > %[2]d) THEN RAISE 'a server has just written to the store: stop all of its servers'; END IF;
END $$`, pgclient.Quote(name), position)
}

// checkUnused returns drivers.ErrLocked while a live server has the log open.
func (l *Log) checkUnused(ctx context.Context, c *pgconn.PgConn) error {
	row, err := queryRow(ctx, c, l.q(fmt.Sprintf("SELECT count(*)::text FROM {schema}.servers WHERE seen > now() - interval '%d ms'", drivers.PresenceTTL.Milliseconds())))
	if err == nil && row[0] != "0" {
		err = fmt.Errorf("%w: stop all of its servers. A killed server counts for %v", drivers.ErrLocked, drivers.PresenceTTL)
	}
	return err
}

// Exists reports whether the database has a log with this name.
func Exists(ctx context.Context, opts Options) (exists bool, err error) {
	err = unopened(ctx, opts, func(ctx context.Context, l *Log, c *pgconn.PgConn) error {
		row, err := queryRow(ctx, c, countTablesSQL+quoteLiteral(l.opts.Name))
		exists = err == nil && row[0] != "0"
		return err
	})
	return exists, err
}

// unopened calls fn with a connection, without opening or creating the log.
func unopened(ctx context.Context, opts Options, fn func(context.Context, *Log, *pgconn.PgConn) error) error {
	opts = opts.withDefaults()
	if err := opts.validate(); err != nil {
		return err
	}
	l := newLog(opts)
	defer l.Close()
	l.serverAccepted.Store(true) // a log on a look-alike can still be set aside
	if err := l.connect(ctx); err != nil {
		return err
	}
	return l.exchange(ctx, func(ctx context.Context, c *pgconn.PgConn) error { return fn(ctx, l, c) })
}

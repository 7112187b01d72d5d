package postgres

import (
	"context"
	"fmt"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/node/datastore/pgclient"
)

// Rename renames a log. It returns drivers.ErrLocked while a live server has the log open. Rename might not notice a server that is
// disconnected. That is safe: after reconnecting, that server finds its tables gone and cannot write.
func Rename(ctx context.Context, opts Options, to string) error {
	return unopened(ctx, opts, func(ctx context.Context, l *Log, c *pgconn.PgConn) error {
		if err := l.checkUnused(ctx, c); err != nil {
			return err
		}
		return run(ctx, c, l.q("ALTER SCHEMA {schema} RENAME TO ")+pgclient.Quote(to))
	})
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

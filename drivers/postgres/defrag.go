package postgres

import (
	"context"
	"fmt"

	"github.com/jackc/pgx/v5/pgconn"
)

// usedSQL returns the table's size and the size that its rows need. The second size covers data, row headers and 10% for unfilled
// pages. The query reads the table once, except TOAST values.
const usedSQL = `SELECT pg_table_size('{schema}.log'::regclass), (1.1 * (coalesce(sum(octet_length(meta) + octet_length(value)), 0) + 72 * count(*)))::bigint FROM {schema}.log`

// The table is rewritten only if at least this percentage and this many bytes are free.
const (
	minFreePercent = 25
	minFreeBytes   = 16 << 20
)

// Defragment implements drivers.Defragmenter. It first runs VACUUM, which frees dead rows and trims the table without blocking.
// VACUUM FULL follows if enough space is still free (minFreePercent and minFreeBytes), unless a pooler may share the sessions.
// VACUUM FULL blocks reads and appends for about one second per 100 MB of live data.
func (l *Log) Defragment(ctx context.Context) error {
	// Use the caller's ctx: vacuuming takes longer than Options.Answer.
	err := l.read(ctx, func(_ context.Context, c *pgconn.PgConn) error {
		if !l.privateSessions.Load() {
			// Run only a plain VACUUM, with the role's timeouts. VACUUM FULL needs a lock timeout, which cannot be set here.
			// A session setting could affect a pooler's other clients. A local setting needs a transaction, in which VACUUM cannot run.
			return run(ctx, c, l.sql.vacuum)
		}
		defer c.Close(context.WithoutCancel(ctx))
		if err := run(ctx, c, tuneSessionSQL); err != nil {
			return err
		}
		if err := run(ctx, c, l.sql.vacuum); err != nil {
			return err
		}
		var size, used int64
		err := query(ctx, c, statement{sql: l.sql.used}, func(row [][]byte) error {
			cols := columns{row: row}
			size, used = cols.int8(), cols.int8()
			return cols.err("size")
		})
		free := size - used
		if err != nil || free < minFreeBytes || free < size*minFreePercent/100 {
			return err
		}
		l.logger.Info("rewriting the log's table; reads and writes wait until this is done", "size", size, "free", free)
		return l.shrink(ctx, c)
	})
	if err != nil {
		return fmt.Errorf("defragment: %w", classify(err))
	}
	return nil
}

// shrinkWait is how long VACUUM FULL may wait for its lock. All reads and appends are blocked during that wait.
const shrinkWait = "2s"

// shrink runs VACUUM FULL. It fails if another session, such as pg_dump, keeps reading the table. The caller must not reuse c.
func (l *Log) shrink(ctx context.Context, c *pgconn.PgConn) error {
	err := run(ctx, c, "SET lock_timeout = '"+shrinkWait+"'")
	if err == nil {
		err = run(ctx, c, l.sql.shrink)
	}
	if code(err) == codeLockNotAvailable {
		return fmt.Errorf("the log's table was not rewritten, because another session has been reading it for more than %s; try again later: %w", shrinkWait, errRefused)
	}
	return err
}

package postgres

import (
	"context"
	"fmt"

	"github.com/jackc/pgx/v5/pgconn"
)

// usedSQL returns the table's size, and the size that its rows need. The second size is the data and the row headers, plus 10% for
// unfilled pages. The query reads the table once, but not the values in TOAST storage.
const usedSQL = `SELECT pg_table_size('{schema}.log'::regclass), (1.1 * (coalesce(sum(octet_length(meta) + octet_length(value)), 0) + 72 * count(*)))::bigint FROM {schema}.log`

// Defragment runs VACUUM FULL only if the table's free space reaches both of these limits.
const (
	minFreePercent = 25
	minFreeBytes   = 16 << 20
)

// Defragment implements drivers.Defragmenter. It first runs VACUUM, which frees dead rows and trims the table without blocking. If the
// table still has much free space (see minFreePercent and minFreeBytes), Defragment then runs VACUUM FULL. That blocks reads and appends
// for about one second per 100 MB of live data. VACUUM FULL is skipped if a pooler may share the sessions.
func (l *Log) Defragment(ctx context.Context) error {
	vacuum := l.q("VACUUM (ANALYZE) {schema}.log")
	// Use the caller's ctx. The context that l.read passes expires after Options.Answer, which is too short for vacuuming.
	err := l.read(ctx, func(_ context.Context, c *pgconn.PgConn) error {
		if !l.privateSessions.Load() {
			// A pooler may share this session, so run only a plain VACUUM, with the role's timeouts. VACUUM FULL needs a lock timeout,
			// and there is no safe way to set one here. SET would affect the pooler's other clients. SET LOCAL needs a transaction, and
			// VACUUM cannot run in a transaction.
			return run(ctx, c, vacuum)
		}
		defer c.Close(context.WithoutCancel(ctx))
		if err := run(ctx, c, tuneSessionSQL); err != nil {
			return err
		}
		if err := run(ctx, c, vacuum); err != nil {
			return err
		}
		var size, used int64
		err := query(ctx, c, statement{sql: l.q(usedSQL)}, func(row [][]byte) error {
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

// lockedSQL reports whether a session holds or awaits a lock on the whole table "log". Such a lock blocks reads and appends alike.
const lockedSQL = `SELECT EXISTS (SELECT FROM pg_locks WHERE mode = 'AccessExclusiveLock' AND relation = '{schema}.log'::regclass
	AND database = (SELECT oid FROM pg_database WHERE datname = current_database()))::text`

// Locked reports whether all servers must wait for the log's table, as during a defragmentation. It returns false if the database does
// not answer before ctx ends.
func (l *Log) Locked(ctx context.Context) (locked bool) {
	if l.begin(ctx) != nil {
		return false
	}
	defer l.end()
	_ = l.exchange(ctx, func(_ context.Context, c *pgconn.PgConn) error {
		row, err := queryRow(ctx, c, l.q(lockedSQL))
		locked = err == nil && row[0] == "true"
		return err
	})
	return locked
}

// shrinkWait is how long VACUUM FULL may wait for its lock. All reads and appends are blocked during that wait.
const shrinkWait = "2s"

// shrink runs VACUUM FULL. It fails if another session, such as pg_dump, keeps reading the table. The caller must not reuse c.
func (l *Log) shrink(ctx context.Context, c *pgconn.PgConn) error {
	err := run(ctx, c, "SET lock_timeout = '"+shrinkWait+"'")
	if err == nil {
		err = run(ctx, c, l.q("VACUUM (FULL, ANALYZE) {schema}.log"))
	}
	if code(err) == codeLockNotAvailable {
		return fmt.Errorf("the log's table was not rewritten, because another session has been reading it for more than %s; try again later: %w", shrinkWait, errRefused)
	}
	return err
}

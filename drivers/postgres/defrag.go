package postgres

import (
	"context"
	"fmt"

	"github.com/jackc/pgx/v5/pgconn"
)

// usedSQL returns the table's size, and the size that its rows need. The second size is the data and the row headers, plus 10% for
// unfilled pages. The query reads the table once, but not the values in TOAST storage.
const usedSQL = `SELECT pg_table_size('{schema}.log'::regclass), (1.1 * (coalesce(sum(octet_length(meta) + octet_length(value)), 0) + 72 * count(*)))::bigint FROM {schema}.log`

// Defragment rewrites the table only if its free space reaches both of these limits.
const (
	minFreePercent = 25
	minFreeBytes   = 16 << 20
)

// Defragment implements drivers.Defragmenter. It first runs VACUUM, which frees dead rows and trims the table without blocking. If the
// table still has much free space (see minFreePercent and minFreeBytes), Defragment then calls Rewrite.
func (l *Log) Defragment(ctx context.Context) error { return l.defragment(ctx, minFreeBytes) }

// Shrink is like Defragment, but also rewrites a small table. VACUUM alone seldom trims a log, whose newest rows are at its end.
func (l *Log) Shrink(ctx context.Context) error { return l.defragment(ctx, 0) }

// WouldShrink reports whether Shrink rewrites a table of this size, of which the rows need the given part.
func (l *Log) WouldShrink(size, used int64) bool { return size-used >= size*minFreePercent/100 }

func (l *Log) defragment(ctx context.Context, minFree int64) error {
	var size, used int64
	var file string
	// Use the caller's ctx. The context that l.read passes expires after Options.Answer, which is too short for vacuuming.
	err := l.readIn(ctx, laneChores, func(_ context.Context, c *pgconn.PgConn) error {
		// If a pooler may share this session, VACUUM runs with the role's timeouts. SET would affect the pooler's other clients.
		// SET LOCAL needs a transaction, and VACUUM cannot run in a transaction.
		if err := run(ctx, c, l.q("VACUUM (ANALYZE) {schema}.log")); err != nil {
			return err
		}
		var err error
		if file, err = l.takeTurn(ctx, c); err != nil {
			return err
		}
		_, err = pipeline(ctx, c, []statement{{sql: l.q(usedSQL)}, {sql: commitSQL}}, func(_ int, row [][]byte) error {
			cols := columns{row: row}
			size, used = cols.int8(), cols.int8()
			return cols.err("size")
		})
		return err
	})
	if err != nil {
		return fmt.Errorf("defragment: %w", classify(err))
	}
	if size-used < minFree || !l.WouldShrink(size, used) {
		return nil
	}
	return l.rewrite(ctx, file)
}

// turnWait limits the wait for a turn, and how long a frozen server keeps its turn.
const turnWait = "20s"

// turnSQL takes the lock that VACUUM takes. Neither the lock nor the wait for it blocks reads or appends.
var turnSQL = beginSQL + "; " + tuneSQL + "; SET LOCAL lock_timeout = '" + turnWait + "'; " +
	"SET LOCAL idle_in_transaction_session_timeout = '" + turnWait + "'; LOCK TABLE {schema}.log IN SHARE UPDATE EXCLUSIVE MODE"

// takeTurn begins a transaction during which no other server vacuums, measures or rewrites the table. All servers reach the quota at
// once, and that work may outlast rewriteWait. takeTurn returns the name of the table's file, which each rewrite changes.
func (l *Log) takeTurn(ctx context.Context, c *pgconn.PgConn) (file string, _ error) {
	if err := run(ctx, c, l.q(turnSQL)); code(err) == codeLockNotAvailable {
		return "", fmt.Errorf("another session has been vacuuming or changing the log's table for more than %s; try again later: %w", turnWait, errRefused)
	} else if err != nil {
		return "", err
	}
	row, err := queryRow(ctx, c, l.q("SELECT pg_relation_filenode('{schema}.log'::regclass)::text"))
	if err != nil {
		return "", err
	}
	return row[0], nil
}

// rewriteWait is how long Rewrite may wait for its lock. All reads and appends are blocked during that wait.
const rewriteWait = "2s"

// rewriteSQL copies the live rows into new files. CLUSTER does the same as VACUUM FULL, but can run in a transaction. So it gets the
// driver's settings behind a pooler too.
//
// Providers limit temporary files. CLUSTER needs none if it follows the index, instead of sorting the table. PostgreSQL 18 makes that
// choice by cost alone, and ignores enable_sort. A parallel build of the new index would always use such files.
const rewriteSQL = "SET LOCAL lock_timeout = '" + rewriteWait + "'; SET LOCAL enable_sort = off; SET LOCAL random_page_cost = 0; " +
	"SET LOCAL max_parallel_maintenance_workers = 0; CLUSTER {schema}.log USING log_pkey; ANALYZE {schema}.log; COMMIT"

// Rewrite releases all free space of the log's table. It blocks reads and appends for about one second per 100 MB of live data. It
// fails if another session, such as pg_dump, keeps reading the table.
func (l *Log) Rewrite(ctx context.Context) error { return l.rewrite(ctx, "") }

// rewrite does nothing if the caller has measured a file, and another server has replaced that file since.
func (l *Log) rewrite(ctx context.Context, measured string) error {
	if l.db != nil {
		// The reads of a locked table keep their places. So only one table is locked at a time.
		if err := l.take(ctx, l.db.rewriting); err != nil {
			return fmt.Errorf("defragment: %w", err)
		}
		defer func() { <-l.db.rewriting }()
	}
	err := l.readIn(ctx, laneChores, func(_ context.Context, c *pgconn.PgConn) error {
		switch file, err := l.takeTurn(ctx, c); {
		case err != nil:
			return err
		case measured != "" && file != measured:
			return run(ctx, c, commitSQL)
		}
		l.logger.Info("rewriting the log's table; reads and writes wait until this is done")
		switch err := run(ctx, c, l.q(rewriteSQL)); code(err) {
		case codeLockNotAvailable:
			return fmt.Errorf("the log's table was not rewritten, because another session has been reading it for more than %s; try again later: %w", rewriteWait, errRefused)
		case codeInsufficientPrivilege:
			return fmt.Errorf("the log's table was not rewritten, because the role does not own it; run VACUUM FULL %s.log as the owner: %w", l.quoted, errRefused)
		default:
			return err
		}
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
// not answer before ctx ends. In a Database it asks only after the shared poll has met a lock.
func (l *Log) Locked(ctx context.Context) (locked bool) {
	if l.sharesPoll() || l.begin(ctx) != nil {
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

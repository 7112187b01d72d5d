package postgres

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/internal/integrity"
	"github.com/keelson-io/keelson/internal/base/wait"
)

const (
	// noteEvery is how often the head row learns where the log ends. Each time leaves a dead version of that row.
	noteEvery = time.Minute
	// lastNoteTimeout limits the note of a server that stops.
	lastNoteTimeout = time.Second
	// backfillAgain is the pause after a backfill that has met damage. The next one reads all rows below the damage again.
	backfillAgain = time.Hour
)

// maintain adds missing checksums, and notes the log's end in the head row, until ctx ends.
func (l *Log) maintain(ctx context.Context) {
	var resume time.Time
	for noted := time.Now(); ctx.Err() == nil; wait.Sleep(ctx, l.opts.maintainEvery) {
		if l.head.Load().unchecked > 0 && time.Now().After(resume) {
			err := l.backfill(ctx)
			if _, damaged := errors.AsType[*drivers.DamagedValues](err); damaged {
				resume = time.Now().Add(backfillAgain)
			}
			if err != nil && l.usable(ctx) == nil && l.warningDue("backfill", err.Error()) {
				l.logger.Warn("the log's checksums cannot be added, trying again later", "schema", l.opts.Name, "error", err)
			}
		}
		if time.Since(noted) >= noteEvery {
			noted = time.Now()
			l.noteEnd(ctx)
		}
	}
	last, cancel := context.WithTimeout(context.WithoutCancel(ctx), lastNoteTimeout)
	defer cancel()
	l.noteEnd(last)
}

// housekeep runs fn once, on a connection.
func (l *Log) housekeep(ctx context.Context, fn func(context.Context, *pgconn.PgConn) error) error {
	return l.once(ctx, laneChores, fn)
}

// once is like housekeep, in the given lane.
func (l *Log) once(ctx context.Context, in lane, fn func(context.Context, *pgconn.PgConn) error) error {
	if err := l.begin(ctx); err != nil {
		return err
	}
	defer l.end()
	c, err := l.acquire(ctx, in)
	if err != nil {
		return err
	}
	return l.withConn(ctx, c, fn)
}

// replaceHeadSQL replaces the head row $1 with $2, if the log has the position that $2 says it has reached.
var replaceHeadSQL = "UPDATE {schema}.head SET " + setHeadSQL("$2") + " WHERE ARRAY[" + stateColumns + "] = $1" +
	" AND ($2)[5] <= (SELECT max(position) FROM {schema}.log)"

// noteEnd records the log's end in the head row, so that the loss of the last rows is noticed even while no server runs. It ignores
// errors, because the older note stays true.
func (l *Log) noteEnd(ctx context.Context) {
	if max(l.head.Load().reached, l.tenancy.noted.Load()) >= l.cache.position() {
		return
	}
	_ = l.once(ctx, laneWrites, func(answer context.Context, c *pgconn.PgConn) error {
		answer, cancel := context.WithCancel(answer)
		defer cancel()
		defer context.AfterFunc(ctx, cancel)()
		v, err := l.readView(answer, c, &viewQuery{above: nowhere})
		if err != nil {
			return err
		}
		if v.reached == v.last.Position {
			if l.db != nil {
				l.tenancy.noted.Store(v.reached)
			}
			return nil
		}
		next := v.head
		next.reached = v.last.Position
		_, err = pipeline(answer, c, []statement{
			{sql: beginSQL}, {sql: asyncCommitSQL}, {l.q(replaceHeadSQL), []param{v.param(), next.sealed().param()}}, {sql: commitSQL},
		}, nil)
		return err
	})
}

const (
	// uncheckedSQL is like sliceSQL, but reads downwards from position $1.
	uncheckedSQL = `SELECT ` + rowColumns + `, value FROM (
	SELECT *, sum(octet_length(meta) + octet_length(value)) OVER (ORDER BY position DESC) - octet_length(meta) - octet_length(value) AS before
	FROM (SELECT * FROM {schema}.log WHERE position BETWEEN 1 AND $1 ORDER BY position DESC LIMIT $2) rows
) slice WHERE before < $3 ORDER BY position DESC`

	// unreadableSQL reads the first row of uncheckedSQL, without its value.
	unreadableSQL = "SELECT " + rowColumns + " FROM {schema}.log WHERE position BETWEEN 1 AND $1 ORDER BY position DESC LIMIT $2"

	// addSumsSQL gives the rows at the positions $1 the checksums $2.
	addSumsSQL = "UPDATE {schema}.log SET sums = ($2)[array_position($1, position)] WHERE position = ANY ($1) AND sums IS NULL"

	// backfillRows is how many rows get their checksums in one transaction. Appends wait while they are written.
	backfillRows = 500
	// backfillRest is the pause after a transaction, as a multiple of its duration.
	backfillRest = 4
	// toastBytes is about the size above which Postgres stores a value outside of its row. An update does not copy such a value.
	toastBytes = 2000
	// vacuumBytes is the least size of dead rows for which the backfill runs VACUUM.
	vacuumBytes = 4 << 20
)

// backfill adds the missing checksums, from the top down. Each updated row leaves a dead one, and autovacuum may come too late to keep
// the table below the quota. So backfill vacuums whenever it has rewritten a twentieth of the table.
//
// A value that the database cannot read gets no checksum, because it may become readable again. The position "unchecked" then stays at
// the highest such row. The other rows get their checksums, and the error is a *drivers.DamagedValues.
func (l *Log) backfill(ctx context.Context) error {
	size, _, err := l.Size(ctx)
	if err != nil {
		return err
	}
	var step backfillStep
	for dead := int64(0); ; {
		began := time.Now()
		switch err := l.housekeep(ctx, func(ctx context.Context, c *pgconn.PgConn) error { return step.run(ctx, c, l) }); {
		case errors.Is(err, errLater), code(err) == codeLockNotAvailable:
			wait.Sleep(ctx, l.opts.maintainEvery) // stay in the loop, which counts the dead rows
			continue
		case err != nil:
			return err
		case step.done:
			if _, err := l.ReadIndex(ctx); err != nil || len(step.unreadable) == 0 { // ReadIndex updates Integrity
				return err
			}
			slices.Reverse(step.unreadable)
			return l.damagedValues(step.unreadable)
		}
		wait.Sleep(ctx, backfillRest*time.Since(began))
		if dead += step.rewritten; dead >= max(vacuumBytes, size/20) {
			dead = 0
			// Autovacuum makes up for a failure. The callback's context would expire too early for a long log.
			_ = l.housekeep(ctx, func(_ context.Context, c *pgconn.PgConn) error {
				return run(ctx, c, l.q("VACUUM (SKIP_LOCKED, TRUNCATE false) {schema}.log"))
			})
		}
	}
}

// backfillStep is one transaction of the backfill. It adds checksums, and lowers the position "unchecked" to match.
type backfillStep struct {
	done      bool  // no row is left that can get checksums
	rewritten int64 // the size of the updated rows
	// unreadable lists the rows that the steps so far had to skip, in descending order. If there are any, the next step begins at "next".
	unreadable []int64
	next       int64
}

// errLater means that another server is in a step of the backfill.
var errLater = fmt.Errorf("%w: the log is busy", errRefused)

// beginBackfill begins the transaction of a step. Appends queue up behind a step that waits for a lock, so that wait is short.
func (l *Log) beginBackfill(ctx context.Context, c *pgconn.PgConn) error {
	row, err := queryRow(ctx, c, fmt.Sprintf("%s; %s; SET LOCAL lock_timeout = '250ms'; SELECT pg_try_advisory_xact_lock(%d, hashtext(%s))::text",
		beginSQL, tuneSQL, upgradeLock, quoteLiteral(l.opts.Name)))
	if err == nil && row[0] != "true" {
		err = errLater
	}
	return err
}

func (s *backfillStep) run(ctx context.Context, c *pgconn.PgConn, l *Log) error {
	if err := l.beginBackfill(ctx, c); err != nil {
		return err
	}
	v, err := l.readView(ctx, c, &viewQuery{above: nowhere})
	s.done = err == nil && v.unchecked == 0
	if err != nil || s.done {
		return err
	}
	from := v.unchecked
	if len(s.unreadable) > 0 {
		from = s.next
	}
	rows, readable, err := l.readUnchecked(ctx, c, from)
	if err != nil {
		return err
	}
	var below int64
	var positions, sums, skipped []int64
	s.rewritten = 0
	for i := range rows {
		r := &rows[i]
		switch below = r.Position - 1; {
		case r.checked, r.badMeta:
		case !readable:
			skipped = append(skipped, r.Position)
		default:
			positions, sums = append(positions, r.Position), append(sums, int64(integrity.SumsOf(r.Position, r.Kind, r.closing, r.Meta, r.Value)))
			s.rewritten += int64(rowBytes + len(r.Meta) + min(len(r.Value), toastBytes))
		}
	}
	next := v.head
	switch {
	case len(s.unreadable) > 0:
	case len(skipped) > 0:
		next.unchecked = skipped[0]
	default:
		next.unchecked = below
	}
	// Lock the head row before the other rows, as a scrub does. If it has changed, the next step finds these rows checked.
	touched, err := pipeline(ctx, c, []statement{
		{sql: asyncCommitSQL},
		{sql: l.sql.lock},
		{l.q(addSumsSQL), []param{int8ArrayParam(positions), int8ArrayParam(sums)}},
		{l.q(replaceHeadSQL), []param{v.param(), next.sealed().param()}},
		{sql: commitSQL},
	}, nil)
	if err != nil {
		return err
	}
	if s.unreadable, s.next = append(s.unreadable, skipped...), below; len(s.unreadable) > 0 {
		s.done = below == 0
	} else if s.done = touched[3] == 1 && below == 0; s.done {
		l.logger.Info("every entry of the log has checksums now", "schema", l.opts.Name)
	}
	return nil
}

// readUnchecked returns the highest rows up to a position, in descending order. If the database cannot read the first row's value, it
// returns only that row, and readable is false.
func (l *Log) readUnchecked(ctx context.Context, c *pgconn.PgConn, upTo int64) (rows []row, readable bool, err error) {
	read := func(sql string, most int64) error {
		s := statement{l.q(sql), []param{int8Param(upTo), int8Param(most), int8Param(sliceBytes)}}
		return query(ctx, c, s, func(values [][]byte) error {
			rows = append(rows, decodeRow(values))
			return nil
		})
	}
	for _, most := range [...]int64{backfillRows, 1} {
		// The rows that arrive before an unreadable one are good.
		if ok, err := attempt(ctx, c, func() error { return read(uncheckedSQL, most) }); ok || err != nil || len(rows) > 0 {
			return rows, true, err
		}
	}
	err = read(unreadableSQL, 1)
	return rows, false, err
}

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

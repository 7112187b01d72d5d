package postgres

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/internal/ledger"
	"github.com/keelson-io/keelson/internal/base/wait"
)

// A log goes from schema 1 to schema 2 in three steps, while it is served. DESIGN.md explains them.
//
//  1. Log.extend adds the columns and the ledger's table. Older servers ignore them.
//  2. Log.Upgrade switches to schema 2, once no older server runs. From then on their statements fail.
//  3. Log.backfill adds the missing checksums.

const (
	// extendLogSQL and extendHeadSQL are step 1. They change only the catalogue.
	extendLogSQL  = "ALTER TABLE {schema}.log ADD COLUMN IF NOT EXISTS sums bigint"
	extendHeadSQL = `CREATE TABLE {schema}.ledger (number bigint PRIMARY KEY, data bytea NOT NULL)
	WITH (autovacuum_vacuum_scale_factor = 0.2, autovacuum_vacuum_threshold = 100);
{grants}
ALTER TABLE {schema}.head ADD COLUMN digest bigint NOT NULL DEFAULT 0, ADD COLUMN unchecked bigint NOT NULL DEFAULT 0,
	ADD COLUMN reached bigint NOT NULL DEFAULT 0, ADD COLUMN seal bigint NOT NULL DEFAULT 0`

	// grantsSQL returns the statements that give the table "ledger" the owner of the table "log", and matching privileges. A role that
	// may delete rows may change the ledger.
	grantsSQL = `SELECT coalesce((SELECT string_agg(format('GRANT %s ON {schema}.ledger TO %s;',
		CASE a.privilege_type WHEN 'SELECT' THEN 'SELECT' ELSE 'INSERT, UPDATE, DELETE' END,
		CASE a.grantee WHEN 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END), ' ')
	FROM aclexplode(r.relacl) a WHERE a.privilege_type IN ('SELECT', 'DELETE') AND a.grantee <> r.relowner), '')
	|| format('ALTER TABLE {schema}.ledger OWNER TO %s;', r.relowner::regrole) FROM pg_class r WHERE r.oid = '{schema}.log'::regclass`

	// layoutSQL returns whether step 1 is done, and whether the role may alter the tables.
	layoutSQL = `SELECT EXISTS (SELECT FROM pg_attribute WHERE attrelid = '{schema}.head'::regclass AND attname = 'seal')::text,
	bool_and(pg_has_role(relowner, 'USAGE'))::text FROM pg_class WHERE oid IN ('{schema}.log'::regclass, '{schema}.head'::regclass)`

	// shutOutSQL makes every append, scrub and ReadIndex of an older server fail, because they all name the column "id" (rule PG8).
	shutOutSQL = "ALTER TABLE {schema}.head RENAME COLUMN id TO id_in_schema_2"

	// shortWaitSQL limits the wait for a table's lock. Appends queue up behind that wait.
	shortWaitSQL = "SET LOCAL lock_timeout = '250ms'"

	// upgradeLock is the class of the advisory locks under which one server at a time upgrades a log.
	upgradeLock = migrationLock + 1
)

var (
	errNotOwner = fmt.Errorf("%w: the role does not own the log's tables", errRefused)
	// errLater means that a step of the upgrade has to wait for others.
	errLater = fmt.Errorf("%w: the log is busy", errRefused)
)

// beginUpgrade begins a transaction for a step of the upgrade. It returns errLater while another server is in such a transaction.
func (l *Log) beginUpgrade(ctx context.Context, c *pgconn.PgConn) error {
	row, err := queryRow(ctx, c, fmt.Sprintf("%s; %s; %s; SELECT pg_try_advisory_xact_lock(%d, hashtext(%s))::text",
		beginSQL, tuneSQL, shortWaitSQL, upgradeLock, quoteLiteral(l.opts.Name)))
	if err == nil && row[0] != "true" {
		err = errLater
	}
	return err
}

// layout reports whether the tables have the columns of schema 2, and whether the role may alter them.
func (l *Log) layout(ctx context.Context, c *pgconn.PgConn) (extended, owner bool, err error) {
	row, err := queryRow(ctx, c, l.q(layoutSQL))
	return err == nil && row[0] == "true", err == nil && row[1] == "true", err
}

// extend adds the columns of schema 2 if they are missing, and makes the log use them. Each table is altered in a transaction of its
// own, because readers lock the two in either order.
func (l *Log) extend(ctx context.Context, c *pgconn.PgConn) error {
	defer rollBack(ctx, c)
	for _, step := range [...]string{extendLogSQL, extendHeadSQL} {
		extended, owner, err := l.layout(ctx, c)
		switch {
		case err != nil:
			return err
		case extended:
			l.useSums()
			return nil
		case !owner:
			return errNotOwner
		}
		if err := l.beginUpgrade(ctx, c); err != nil {
			return err
		}
		if extended, _, err = l.layout(ctx, c); err != nil {
			return err
		} else if extended {
			break // another server was faster
		}
		if err := l.alter(ctx, c, step+"; COMMIT"); err != nil {
			return err
		}
	}
	l.useSums()
	return nil
}

// alter runs statements of step 1 in the open transaction.
func (l *Log) alter(ctx context.Context, c *pgconn.PgConn, sql string) error {
	grants, err := queryRow(ctx, c, l.q(grantsSQL))
	if err != nil {
		return err
	}
	return run(ctx, c, strings.Replace(l.q(sql), "{grants}", grants[0], 1))
}

// Upgrade switches a log of schema 1 to schema 2, in which every row has checksums and a vanished row is always noticed. Older servers
// cannot use schema 2. So Upgrade waits until supports has been true of all live servers for drivers.PresenceTTL. The caller must keep
// announcing itself. Upgrade logs its failures and tries again. It returns when the log has schema 2, is closed, or ctx ends.
func (l *Log) Upgrade(ctx context.Context, supports func(drivers.Server) bool) {
	// After an outage, live servers look dead until they have announced themselves again. So the wait begins anew after each error,
	// and after a gap between two answers.
	var agreed, asked, tried time.Time
	for ; l.usable(ctx) == nil && !l.opts.ReadOnly && l.head.Load().version == 1; wait.Sleep(ctx, l.opts.settle/8) {
		var settled bool
		err := l.housekeep(ctx, func(ctx context.Context, c *pgconn.PgConn) (err error) {
			settled, err = l.allSupport(ctx, c, supports)
			return err
		})
		if err != nil || time.Since(asked) > max(l.opts.settle/2, time.Second) {
			agreed = time.Now()
		}
		asked = time.Now()
		if !settled || time.Since(agreed) < l.opts.settle || time.Since(tried) < l.opts.settle || !l.sql.Load().sums {
			continue
		}
		tried = time.Now()
		// The callback's context would expire too early for a long log.
		err = l.housekeep(ctx, func(_ context.Context, c *pgconn.PgConn) error { return l.switchSchema(ctx, c, supports) })
		if err == nil {
			_, err = l.ReadIndex(ctx)
		}
		l.upgradeFailed(ctx, err)
	}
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

// upgradeFailed logs the error of a step that will be tried again. err may be nil.
func (l *Log) upgradeFailed(ctx context.Context, err error) {
	switch {
	case err == nil, errors.Is(err, errLater), l.usable(ctx) != nil, !l.warningDue("upgrade", err.Error()):
	case errors.Is(err, errNotOwner), code(err) == codeInsufficientPrivilege:
		l.logger.Warn("the log lacks checksums, and this role cannot add them: make it the owner of the schema and its tables, or run one server as their owner for a while",
			"schema", l.opts.Name, "error", err)
	case code(err) == codeLockNotAvailable:
		l.logger.Info("the log gets its checksums later, because another session is using its tables", "schema", l.opts.Name)
	default:
		l.logger.Warn("the log's checksums cannot be added, trying again later", "schema", l.opts.Name, "error", err)
	}
}

// settledSQL returns a row if the table "servers" has a row that is $1 ms old. A crash or a failover empties that table.
const settledSQL = "SELECT 1 FROM {schema}.servers WHERE since <= clock_timestamp() - $1 * interval '1 millisecond' LIMIT 1"

// allSupport returns errLater if a live server lacks support for schema 2. It reports whether the list of servers is old enough
// to be complete.
func (l *Log) allSupport(ctx context.Context, c *pgconn.PgConn, supports func(drivers.Server) bool) (settled bool, err error) {
	var alive []drivers.Server
	touched, err := pipeline(ctx, c, []statement{
		{l.q(aliveSQL), []param{int8Param(drivers.PresenceTTL.Milliseconds())}},
		{l.q(settledSQL), []param{int8Param(l.opts.settle.Milliseconds())}},
	}, func(i int, row [][]byte) error {
		if i != 0 {
			return nil
		}
		s, err := decodeServer(row)
		alive = append(alive, s)
		return err
	})
	if err == nil && (len(alive) == 0 || slices.ContainsFunc(alive, func(s drivers.Server) bool { return !supports(s) })) {
		err = errLater
	}
	return err == nil && touched[1] > 0, err
}

// switchSchema is step 2. It builds the ledger while appends go on, and locks the table "head" only for the last statements.
func (l *Log) switchSchema(ctx context.Context, c *pgconn.PgConn, supports func(drivers.Server) bool) error {
	ctx, cancel := context.WithTimeout(ctx, 20*l.opts.Answer)
	defer cancel()
	defer rollBack(ctx, c)
	if _, owner, err := l.layout(ctx, c); err != nil {
		return err
	} else if !owner {
		return errNotOwner
	}
	if err := l.beginUpgrade(ctx, c); err != nil {
		return err
	}
	// Every scrub updates the head row, even if the mark stays. So the ledger is right if the row's xmin is the same afterwards.
	const stateSQL = "SELECT version::text, scrubbed::text, xmin::text FROM {schema}.head"
	before, err := queryRow(ctx, c, l.q(stateSQL))
	if err != nil || before[0] != "1" {
		return err
	}
	mark, err := strconv.ParseInt(before[1], 10, 64)
	if err != nil {
		return err
	}
	built, err := l.buildLedger(ctx, c, mark)
	if err != nil {
		return err
	}
	after, err := queryRow(ctx, c, l.q("LOCK TABLE {schema}.head; "+stateSQL))
	if err != nil {
		return err
	}
	if !slices.Equal(before, after) {
		return errLater
	}
	if settled, err := l.allSupport(ctx, c, supports); !settled {
		return cmp.Or(err, errLater)
	}
	v, err := l.readView(ctx, c, &viewQuery{above: nowhere})
	if err != nil {
		return err
	}
	end := v.last.Position
	if err := l.setSchema2(ctx, c, head{mark: mark, digest: int64(built.Digest()), unchecked: end, reached: end}); err != nil {
		return err
	}
	if err := run(ctx, c, commitSQL); err != nil {
		return err
	}
	l.logger.Info("migrated the log's schema; older versions of Keelson cannot use it any more", "schema", l.opts.Name, "version", schemaVersion)
	return nil
}

// setSchema2 stores the head row of schema 2, and shuts older servers out.
func (l *Log) setSchema2(ctx context.Context, c *pgconn.PgConn, h head) error {
	h.version = schemaVersion
	_, err := pipeline(ctx, c, []statement{
		{l.q("UPDATE {schema}.head SET " + setHeadSQL("$1") + " WHERE id = 1"), []param{h.sealed().param()}},
		{sql: l.q(shutOutSQL)},
	}, nil)
	return err
}

// buildLedger stores the ledger of the rows that exist now.
func (l *Log) buildLedger(ctx context.Context, c *pgconn.PgConn, mark int64) (*ledger.Ledger, error) {
	var b ledger.Builder
	positions := statement{l.q("SELECT position FROM {schema}.log WHERE position BETWEEN 1 AND $1 ORDER BY position"), []param{int8Param(mark)}}
	err := query(ctx, c, positions, func(row [][]byte) error {
		cols := columns{row: row}
		b.Add(cols.int8())
		return cols.err("log")
	})
	if err != nil {
		return nil, err
	}
	built := b.Ledger(mark)
	_, err = pipeline(ctx, c, []statement{
		{sql: l.q("DELETE FROM {schema}.ledger WHERE true")},
		{l.q("INSERT INTO {schema}.ledger (number, data) SELECT * FROM unnest($1::bigint[], $2::bytea[])"), pageParams(built.Pages())},
	}, nil)
	return built, err
}

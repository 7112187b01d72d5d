package postgres

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/postgres/pgclient"
)

// Probe opens and closes one connection, as Open would with the files as they are now. The connection must be able to write.
// Probe ignores Options.Database. No error contains a password.
func Probe(ctx context.Context, opts Options) error {
	opts.Database = nil
	l := newLog(opts.withDefaults())
	config, err := l.opts.ConnConfig()
	if err != nil {
		return err
	}
	l.configure(config)
	config.ValidateConnect = l.validate(true)
	c, err := pgconn.ConnectConfig(markConnecting(ctx), config)
	if err != nil {
		return classify(err)
	}
	_ = c.Close(ctx) // the login has worked
	return nil
}

// dataTables lists the OIDs of the tables that hold the data.
const dataTables = "to_regclass('{schema}.log'), to_regclass('{schema}.head'), to_regclass('{schema}.ledger')"

// CheckTables returns what would make the next Open refuse the tables, or find them empty. The error says why it could not look.
func (l *Log) CheckTables(ctx context.Context) (fault string, _ error) {
	err := l.exchangeIn(ctx, laneLoads, func(ctx context.Context, c *pgconn.PgConn) error {
		row, err := queryRow(ctx, c, l.q(`SELECT coalesce(min(oid::regclass::text), '') FROM pg_class
WHERE relpersistence <> 'p' AND oid IN (`+dataTables+`)`))
		if err != nil {
			return err
		}
		if row[0] != "" {
			fault = "a crash of the database would empty an unlogged table: ALTER TABLE " + row[0] + " SET LOGGED"
		} else if err = l.examineRights(ctx, c); errors.Is(err, drivers.ErrReadOnly) {
			fault = err.Error()
			return nil
		}
		return err
	})
	return fault, err
}

// lockHolderSQL finds another program's session that has a lock on the tables which excludes writes, or that a user of the tables waits
// for. It reads only the catalogs, so no such lock holds it up. The workers of autovacuum have no user, and give way by themselves.
const lockHolderSQL = `WITH own AS (SELECT pid, mode, granted FROM pg_locks
	WHERE database = (SELECT oid FROM pg_database WHERE datname = current_database())
	AND relation IN (` + dataTables + `))
SELECT pid, usename, coalesce(application_name, '') FROM pg_stat_activity
WHERE usename IS NOT NULL AND coalesce(application_name, '') NOT IN ('keelson', current_setting('application_name'))
AND pid IN (SELECT pid FROM own WHERE granted AND mode IN ('ShareLock', 'ShareRowExclusiveLock', 'ExclusiveLock', 'AccessExclusiveLock')
	UNION SELECT unnest(pg_blocking_pids(pid)) FROM own)
ORDER BY cardinality(pg_blocking_pids(pid)), pid LIMIT 1`

// obstacleSQL reads only the catalogs too. It returns the role, whether it may use the schema (NULL without one), the number of
// tables, the synchronous standbys if a commit has waited long for them, and whether the session is read-only.
const obstacleSQL = `SELECT current_user, (SELECT has_schema_privilege(oid, 'USAGE')::text FROM pg_namespace WHERE nspname = {name}),
(SELECT count(*)::text FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace WHERE nspname = {name} AND relname IN ('log', 'head')),
(SELECT current_setting('synchronous_standby_names') FROM pg_stat_activity
	WHERE wait_event = 'SyncRep' AND state_change < clock_timestamp() - interval '2 seconds' LIMIT 1),
current_setting('default_transaction_read_only')`

// Obstacle looks for the reason why the log cannot be used. If the database responds, the error is the reason that it has shown, or nil.
// Otherwise the error is that of the last attempt to reach it.
func (l *Log) Obstacle(ctx context.Context) (responds bool, _ error) {
	err := l.exchangeIn(ctx, laneProbe, func(_ context.Context, c *pgconn.PgConn) error {
		return l.findObstacle(ctx, c) // a database that hangs must not outlast the caller's context
	})
	if _, found := errors.AsType[pgclient.Fault](err); err == nil || found && !errors.As(err, new(*pgconn.ConnectError)) {
		return true, err
	}
	if ctx.Err() != nil {
		err = cmp.Or(l.outage.lastError(), err)
	}
	return false, err
}

// findObstacle returns a pgclient.Fault, or the error of a query.
func (l *Log) findObstacle(ctx context.Context, c *pgconn.PgConn) error {
	row, err := queryRow(ctx, c, strings.ReplaceAll(obstacleSQL, "{name}", quoteLiteral(l.opts.Name)))
	if err != nil {
		return err
	}
	switch role, usable, tables, standbys := pgclient.Quote(row[0]), row[1], row[2], row[3]; {
	case usable == "":
		return pgclient.Fault{Kind: pgclient.NoTables, Text: "the database no longer has the schema " + l.quoted}
	case tables != "2":
		aside := pgclient.SetAside(l.opts.Name)
		return pgclient.Fault{Kind: pgclient.NoTables, Text: "the schema " + l.quoted + " has lost a table of the store", Statement: aside}
	case usable != "true":
		grant := "GRANT USAGE ON SCHEMA " + l.quoted + " TO " + role
		return pgclient.Fault{Kind: pgclient.Forbidden, Text: "the role " + role + " may not use the schema " + l.quoted, Statement: grant}
	case row[4] == "on":
		defer l.renewConnections(c)
		return whyReadOnly(ctx, c)
	case standbys != "":
		return pgclient.Fault{Kind: pgclient.Unconfirmed, Text: "commits wait for a synchronous standby of Postgres (" + standbys + ") that does not confirm them"}
	}
	switch row, err = queryRow(ctx, c, l.q(lockHolderSQL)); {
	case err == nil:
		text := fmt.Sprintf("the database session %s (role %q, application %q) has locked a table of the store", row[0], row[1], row[2])
		return pgclient.Fault{Kind: pgclient.Locked, Text: text, Statement: "SELECT pg_terminate_backend(" + row[0] + ")"}
	case !errors.Is(err, errNoRow):
		return err
	}
	return l.examineRights(ctx, c)
}

// interceptorSQL finds a trigger or a rule that can alter or discard a write. The two lowest bits of tgtype mean BEFORE and FOR EACH ROW.
const interceptorSQL = `SELECT 'trigger', quote_ident(tgname), tgrelid::regclass::text FROM pg_trigger
	WHERE tgrelid IN (` + dataTables + `) AND tgenabled IN ('O', 'A') AND tgtype & 3 = 3
UNION ALL SELECT 'rule', quote_ident(rulename), ev_class::regclass::text FROM pg_rewrite
	WHERE ev_class IN (` + dataTables + `) AND ev_enabled IN ('O', 'A') AND is_instead AND ev_type <> '1'
ORDER BY 1, 2, 3 LIMIT 1`

// Interceptor returns a pgclient.Fault if the database can store something else than the log writes. Such a trigger may be harmless,
// so ask only after a write has gone astray. The result is nil if there is none, or if the database does not respond.
func (l *Log) Interceptor(ctx context.Context) (fault error) {
	_ = l.exchangeIn(ctx, laneProbe, func(_ context.Context, c *pgconn.PgConn) error { // Obstacle explains a failure
		row, err := queryRow(ctx, c, l.q(interceptorSQL))
		if err == nil {
			fault = pgclient.Fault{
				Kind: pgclient.Forbidden, Text: fmt.Sprintf("the %s %s on %s can alter or discard the store's writes", row[0], row[1], row[2]),
				Statement: fmt.Sprintf("ALTER TABLE %s DISABLE %s %s", row[2], strings.ToUpper(row[0]), row[1]),
			}
		}
		return err
	})
	return fault
}

// whyReadOnly returns the fault of a primary whose sessions are read-only. Its remedy depends on where the setting was made.
func whyReadOnly(ctx context.Context, c *pgconn.PgConn) pgclient.Fault {
	f := pgclient.Fault{Kind: pgclient.ReadOnly, Text: "default_transaction_read_only is on, for the role, the database or the server"}
	row, err := queryRow(ctx, c, "SELECT source, session_user, current_database() FROM pg_settings WHERE name = 'default_transaction_read_only'")
	if err != nil {
		return f
	}
	role, database := "ROLE "+pgclient.Quote(row[1]), "DATABASE "+pgclient.Quote(row[2])
	if of := map[string]string{"user": role, "database": database, "database user": role + " IN " + database}[row[0]]; of != "" {
		// The administrator's session may be read-only too.
		f.Kind, f.Statement = pgclient.Forbidden, "BEGIN READ WRITE; ALTER "+of+" RESET default_transaction_read_only; COMMIT"
	}
	return f
}

const codeTooManyConnections = "53300"

// UnsafeSettings returns the parameters of the database that are off, and so let a power failure take acknowledged writes.
// synchronous_commit is never among them, because each write sets it.
func (l *Log) UnsafeSettings(ctx context.Context) (off []string, _ error) {
	err := l.read(ctx, func(ctx context.Context, c *pgconn.PgConn) error {
		row, err := queryRow(ctx, c, "SELECT current_setting('fsync'), current_setting('full_page_writes'), current_setting('neon.timeline_id', true)")
		if err == nil {
			off = unsafeSettings(row[0], row[1], row[2])
		}
		return err
	})
	if err != nil {
		return nil, fmt.Errorf("read the database's settings: %w", classify(err))
	}
	return off, nil
}

func unsafeSettings(fsync, fullPageWrites, neonTimeline string) (off []string) {
	if neonTimeline != "" { // Neon runs with fsync off, because its storage service makes the commits durable
		return nil
	}
	if fsync != "on" {
		off = append(off, "fsync")
	}
	if fullPageWrites != "on" {
		off = append(off, "full_page_writes")
	}
	return off
}

const nowSQL = `SELECT (extract(epoch FROM clock_timestamp()) * 1000)::int8`

// Now returns the time by the database's clock, which is the same for all servers.
func (l *Log) Now(ctx context.Context) (now time.Time, err error) {
	err = l.read(ctx, func(ctx context.Context, c *pgconn.PgConn) error {
		return query(ctx, c, statement{sql: nowSQL}, func(row [][]byte) error {
			cols := columns{row: row}
			now = time.UnixMilli(cols.int8())
			return cols.err("time")
		})
	})
	if err != nil {
		return time.Time{}, fmt.Errorf("read the database's clock: %w", classify(err))
	}
	return now, nil
}

const (
	// tablesSQL changes when a dump is read in, or the database is copied.
	tablesSQL = `SELECT hashtextextended(concat_ws(' ', '{schema}.head'::regclass::oid, oid%s), 0) | 1 FROM pg_database WHERE datname = current_database()`
	// clusterSQL changes with a promotion, and with initdb: a new cluster gives out the same OIDs again.
	clusterSQL = `, ` + timelineSQL + `, (pg_control_system()).system_identifier`
)

// Home returns a number that changes whenever the log may have been replaced by an older copy, as far as the database tells. It is not 0.
func (l *Log) Home(ctx context.Context) (name int64, err error) {
	err = l.read(ctx, func(ctx context.Context, c *pgconn.PgConn) error {
		ask := func(more string) error {
			return query(ctx, c, statement{sql: l.q(fmt.Sprintf(tablesSQL, more))}, func(row [][]byte) error {
				cols := columns{row: row}
				name = cols.int8()
				return cols.err("home")
			})
		}
		if err := ask(clusterSQL); !timelineUnavailable(err) {
			return err
		}
		return ask("")
	})
	if err != nil {
		return 0, fmt.Errorf("identify the database: %w", classify(err))
	}
	return name, nil
}

// tracesSQL needs only the primary key. The driver updates a row only to repair it, or in an upgrade of the schema.
const tracesSQL = "SELECT count(*), pg_stat_get_tuples_updated('{schema}.log'::regclass) FROM {schema}.log"

// Traces implements drivers.Exposed.
func (l *Log) Traces(ctx context.Context) (t drivers.Traces, _ error) {
	var rows int64
	var v *view
	err := l.readIn(ctx, laneChores, func(_ context.Context, c *pgconn.PgConn) (err error) { // a long log may take longer than Options.Answer
		v, err = l.readView(ctx, c, &viewQuery{
			above: everywhere, statements: []statement{{sql: l.q(tracesSQL)}},
			rows: func(_ int, row [][]byte) error {
				cols := columns{row: row}
				rows, t.Updates = cols.int8(), cols.int8()
				return cols.err("traces")
			},
		})
		return err
	})
	if errors.Is(err, drivers.ErrCorrupt) {
		t.Missing = true
		return t, nil
	}
	if err != nil {
		return t, fmt.Errorf("count the rows: %w", classify(err))
	}
	due := v.last.Position - v.mark
	for at := v.ledger.Next(0); at <= v.mark; at = v.ledger.Next(at) {
		due++
	}
	t.Missing = rows < due
	return t, nil
}

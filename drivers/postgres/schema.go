package postgres

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"strconv"
	"strings"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/postgres/pgclient"
)

// schema1SQL creates the tables of schema 1. It is released, and must not change. upgrade.go has the steps to schema 2. {schema} stands
// for the quoted name of the log's Postgres schema.
//
// The table "log" has one row per entry, and no index except the primary key. Only a batch's last row sets the columns "batch",
// "written" and "server" (a NULL costs one bit). Values over 2 kB go to TOAST, so reads without values skip them. Values are not
// compressed, because that would take longer than the rest of an append. The column "meta" must hold up to 64 kB. Rows are hardly
// updated but often deleted, so autovacuum is tuned to start early and run fast.
//
// The table "head" has one row, with the scrub mark and the fence. Appends lock that row but do not update it,
// so they leave no dead row versions.
//
// The table "servers" lists the servers that have the log open. This table needs neither durability nor replication.
const schema1SQL = `CREATE TABLE {schema}.log (
	position bigint PRIMARY KEY,
	kind smallint NOT NULL,
	batch uuid,
	written timestamptz,
	server bigint,
	meta bytea NOT NULL,
	value bytea NOT NULL
) WITH (fillfactor = 100, autovacuum_vacuum_scale_factor = 0.05, autovacuum_vacuum_threshold = 5000,
	autovacuum_vacuum_cost_delay = 1, autovacuum_vacuum_insert_scale_factor = 0.5,
	toast.autovacuum_vacuum_scale_factor = 0.05, toast.autovacuum_vacuum_threshold = 5000, toast.autovacuum_vacuum_cost_delay = 1);
ALTER TABLE {schema}.log ALTER COLUMN value SET STORAGE EXTERNAL, ALTER COLUMN meta SET STORAGE MAIN;
CREATE TABLE {schema}.head (
	id integer PRIMARY KEY CHECK (id = 1),
	version integer NOT NULL,
	scrubbed bigint NOT NULL,
	fence bigint NOT NULL
) WITH (autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 100);
CREATE UNLOGGED TABLE {schema}.servers (
	id bigint PRIMARY KEY,
	instance uuid NOT NULL,
	info bytea NOT NULL,
	position bigint NOT NULL,
	since timestamptz NOT NULL,
	seen timestamptz NOT NULL
) WITH (fillfactor = 50, autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 200);
COMMENT ON TABLE {schema}.log IS 'Keelson: the log of an etcd v3 server';
INSERT INTO {schema}.head (id, version, scrubbed, fence) VALUES (1, 1, 0, 0)`

// schemaVersion is the version of every open log.
const schemaVersion = 2

func newerSchema(version int) error {
	return fmt.Errorf("%w: %d, but this Keelson knows only %d: run the Keelson version that wrote it, or a newer one", drivers.ErrNewer, version, schemaVersion)
}

// SQLSTATE codes from appendix A of the PostgreSQL manual.
const (
	codeUndefinedTable        = "42P01"
	codeUndefinedColumn       = "42703"
	codeInvalidSchema         = "3F000"
	codeInsufficientPrivilege = "42501"
)

// prepare creates or migrates the tables. It also checks the privileges, and warns if commits are not durable.
func (l *Log) prepare(ctx context.Context) error {
	err := l.exchangeIn(ctx, laneLoads, func(ctx context.Context, c *pgconn.PgConn) error {
		if l.db == nil { // OpenDatabase has examined the server
			if err := l.examineServer(ctx, c); err != nil {
				return err
			}
		}
		version, err := l.version(ctx, c)
		switch {
		case hidesRows(err):
			return cmp.Or(l.examineRowSecurity(ctx, c), err)
		case err != nil:
			return l.withGrant(ctx, c, err)
		case version > schemaVersion:
			return newerSchema(version)
		case version == 0:
			if err := l.migrate(ctx, c); err != nil {
				return fmt.Errorf("create the tables: %w", l.withGrant(ctx, c, err))
			}
		}
		return l.upgrade(ctx, c)
	})
	if err != nil {
		return err
	}
	return l.exchangeIn(ctx, laneLoads, l.examineRights) // a migration may have used up the time of the first exchange
}

// minServerVersion is the oldest Postgres version with all features that the driver uses.
const minServerVersion = 130000

func (l *Log) examineServer(ctx context.Context, c *pgconn.PgConn) error {
	row, err := queryRow(ctx, c, "SELECT current_setting('server_version_num'), current_setting('server_version'), current_setting('fsync'), current_setting('full_page_writes'), current_database(), current_setting('neon.timeline_id', true), inet_client_addr()")
	if err != nil {
		return err
	}
	if n, err := strconv.Atoi(row[0]); err == nil && n < minServerVersion {
		return fmt.Errorf("the database server is PostgreSQL %s: 13 or later is needed", row[1])
	}
	if !l.opts.ReadOnly {
		if err := l.refusePgpoolMode(ctx, c, row[6]); err != nil {
			return err
		}
	}
	if len(unsafeSettings(row[2], row[3], row[5])) > 0 {
		l.logger.Warn("the database can lose acknowledged writes when power fails: set fsync and full_page_writes to on", "fsync", row[2], "full_page_writes", row[3])
	}
	found := []any{"server_version", row[1], "database", row[4]}
	if l.db == nil {
		found = append(found, "schema", l.opts.Name)
	}
	l.logger.Info("opened the database", found...)
	return nil
}

// version returns the schema's version, or 0 if the log does not exist yet.
func (l *Log) version(ctx context.Context, c *pgconn.PgConn) (int, error) {
	row, err := queryRow(ctx, c, l.q("SELECT version::text FROM {schema}.head"))
	switch state := code(err); {
	case err == nil:
		return strconv.Atoi(row[0])
	case state == codeUndefinedTable, state == codeInvalidSchema:
		if l.opts.MustExist {
			return 0, fmt.Errorf("%w: there is none in schema %s (%w)", drivers.ErrForeign, l.opts.Name, fs.ErrNotExist)
		}
		if l.opts.ReadOnly {
			return 0, fmt.Errorf("%w: there is none in schema %s", drivers.ErrForeign, l.opts.Name)
		}
		return 0, nil
	case state == codeUndefinedColumn, errors.Is(err, errNoRow):
		return 0, fmt.Errorf("%w: schema %s has another program's table named head: choose another name", drivers.ErrForeign, l.opts.Name)
	}
	return 0, err
}

// migrationLock is the advisory lock that serializes schema creation between servers.
const migrationLock = 0x4b65656c

func (l *Log) migrate(ctx context.Context, c *pgconn.PgConn) error {
	err := run(ctx, c, fmt.Sprintf("%s; %s; SELECT pg_advisory_xact_lock(%d)", beginSQL, tuneSQL, migrationLock))
	if err != nil {
		return err
	}
	if err = l.migrateLocked(ctx, c); err != nil {
		return errors.Join(err, run(ctx, c, "ROLLBACK"))
	}
	return run(ctx, c, "COMMIT")
}

func (l *Log) migrateLocked(ctx context.Context, c *pgconn.PgConn) error {
	// Create the schema and the tables only if they are missing, because CREATE needs extra privileges.
	row, err := queryRow(ctx, c, "SELECT count(*) FILTER (WHERE relname IS NULL)::text, count(relname)::text FROM pg_namespace n LEFT JOIN pg_class r ON r.relnamespace = n.oid AND r.relname = 'head' WHERE n.nspname = "+quoteLiteral(l.opts.Name))
	if err != nil {
		return err
	}
	switch {
	case row[1] != "0":
		_, err := l.version(ctx, c) // another server was faster
		return err
	case row[0] == "0":
		if err := run(ctx, c, l.q("CREATE SCHEMA {schema}")); err != nil {
			return err
		}
	}
	if err := run(ctx, c, l.q(schema1SQL)); err != nil {
		return err
	}
	if err := l.extend(ctx, c); err != nil {
		return err
	}
	if err := l.setSchema2(ctx, c, head{}); err != nil {
		return err
	}
	l.logger.Info("migrated the log's schema", "schema", l.opts.Name, "version", schemaVersion)
	return nil
}

// grantSQL returns the statement that lets the role create the log, or use the tables that the schema has. The owner of a schema has
// no privileges on other roles' tables in it, and cannot create the second schema that a Draft needs.
const grantSQL = `SELECT CASE WHEN n.oid IS NULL THEN format('GRANT CREATE ON DATABASE %I TO %I', current_database(), current_user)
WHEN r.oid IS NULL THEN format('GRANT USAGE, CREATE ON SCHEMA %I TO %I', name, current_user)
ELSE format('GRANT USAGE ON SCHEMA %I TO %I; GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA %1$I TO %2$I', name, current_user) END
FROM (SELECT {name}::text AS name) log LEFT JOIN pg_namespace n ON nspname = name LEFT JOIN pg_class r ON relnamespace = n.oid AND relname = 'head'`

// withGrant adds the remedy to err, if err says that the role may not create or read the log.
func (l *Log) withGrant(ctx context.Context, c *pgconn.PgConn, err error) error {
	if code(err) != codeInsufficientPrivilege {
		return err
	}
	row, failed := queryRow(ctx, c, strings.ReplaceAll(grantSQL, "{name}", quoteLiteral(l.opts.Name)))
	if failed != nil {
		return err
	}
	return fmt.Errorf("%w. An administrator must run: %s", err, row[0])
}

// examineRights returns an error if the role lacks a privilege that a server needs.
func (l *Log) examineRights(ctx context.Context, c *pgconn.PgConn) error {
	if l.opts.ReadOnly {
		return nil
	}
	row, err := queryRow(ctx, c, l.q(`SELECT ((SELECT bool_and(has_table_privilege('{schema}.ledger', p)) FROM unnest(ARRAY['SELECT', 'INSERT', 'UPDATE', 'DELETE']) p)
	AND has_table_privilege(r.log, 'SELECT') AND has_table_privilege(r.log, 'INSERT') AND has_table_privilege(r.log, 'DELETE')
	AND has_table_privilege(r.head, 'SELECT') AND has_table_privilege(r.head, 'UPDATE')
	AND has_table_privilege(r.servers, 'SELECT') AND has_table_privilege(r.servers, 'INSERT') AND has_table_privilege(r.servers, 'UPDATE') AND has_table_privilege(r.servers, 'DELETE'))::text,
	current_user FROM (SELECT '{schema}.log'::regclass::oid AS log, '{schema}.head'::regclass::oid AS head, '{schema}.servers'::regclass::oid AS servers) r`))
	if err != nil {
		return err
	}
	if row[0] != "true" {
		grant := "GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA " + l.quoted + " TO " + pgclient.Quote(row[1])
		lacks := pgclient.Fault{Kind: pgclient.Forbidden, Text: "the role lacks privileges", Statement: grant}
		return fmt.Errorf("%w: %w: %s", drivers.ErrReadOnly, lacks, grant)
	}
	return l.examineRowSecurity(ctx, c)
}

// rowSecuritySQL returns the statements that exempt the role from row-level security. For a table's owner, the policies can stay in
// force for other roles.
const rowSecuritySQL = `SELECT string_agg(format('ALTER TABLE %s %s ROW LEVEL SECURITY', oid::regclass,
	CASE WHEN pg_has_role(relowner, 'USAGE') THEN 'NO FORCE' ELSE 'DISABLE' END), '; ' ORDER BY relname), current_user
FROM pg_class WHERE oid IN (` + dataTables + `, to_regclass('{schema}.servers')) AND row_security_active(oid)
AND NOT (current_setting('row_security') = 'on' AND coalesce((SELECT bool_or(` + allowsAllRows + `) AND bool_and(polpermissive) FROM pg_policy
	WHERE polrelid = pg_class.oid AND EXISTS (SELECT FROM unnest(polroles) r WHERE r = 0 OR pg_has_role(r, 'USAGE'))), false))`

// examineRowSecurity returns an error if row-level security can hide rows from the role.
func (l *Log) examineRowSecurity(ctx context.Context, c *pgconn.PgConn) error {
	row, err := queryRow(ctx, c, l.q(rowSecuritySQL))
	if err != nil || row[0] == "" {
		return err
	}
	hidden := pgclient.Fault{
		Kind: pgclient.RowSecurity, Text: "row-level security can hide rows of the store from the role " + pgclient.Quote(row[1]),
		Statement: row[0],
	}
	return fmt.Errorf("%w: %w: %s", drivers.ErrReadOnly, hidden, row[0])
}

// q puts the schema's name into a statement.
func (l *Log) q(sql string) string { return strings.ReplaceAll(sql, "{schema}", l.quoted) }

// quoteLiteral quotes s as an SQL string. It does not escape backslashes, because Options.validate refuses them in names.
func quoteLiteral(s string) string { return "'" + strings.ReplaceAll(s, "'", "''") + "'" }

// statements holds the SQL of appends, reads and scrubs, with the schema's name filled in. For other SQL, Log.q fills it in on each use.
type statements struct {
	lock, insert, head, ledger, slice, metas, check, fence, scrub, scrubOn, values string
}

// headTable names the table "head" as h, and its first column as "id", whatever the name of that column is (see shutOutSQL).
const headTable = "{schema}.head h (id)"

// stateColumns lists the columns of the type head.
const stateColumns = "version::bigint, scrubbed, digest, unchecked, reached, seal"

// setHeadSQL returns the assignments that store a parameter made by head.param.
func setHeadSQL(param string) string {
	return fmt.Sprintf("version = (%[1]s)[1], scrubbed = (%[1]s)[2], digest = (%[1]s)[3], unchecked = (%[1]s)[4], reached = (%[1]s)[5], seal = (%[1]s)[6]", param)
}

func (l *Log) newStatements() *statements {
	q := l.q
	return &statements{
		// The statements "lock", "check" and "values" look up rows by primary key.
		lock:   q("SELECT fence, " + stateColumns + " FROM " + headTable + " WHERE h.id = 1 FOR UPDATE"),
		insert: q(insertSQL),
		head:   q(headSQL),
		ledger: q(ledgerSQL),
		slice:  q(sliceSQL),
		metas:  q(metasSQL),
		check:  q("SELECT " + rowColumns + " FROM {schema}.log WHERE position = $1"),
		fence:  q("UPDATE {schema}.head SET fence = fence + 1 WHERE true RETURNING fence"),
		// The statement scrubOn checks the timeline; scrub does not.
		scrub:   strings.ReplaceAll(q(scrubSQL), "{timeline}", "''"),
		scrubOn: strings.ReplaceAll(q(scrubSQL), "{timeline}", timelineSQL),
		values:  q("SELECT position, value, sums FROM {schema}.log WHERE position = ANY($1)"),
	}
}

const defaultName = "keelson"

// rolePathSQL returns the role, and the search path that ALTER ROLE has set, or "". A setting for this database comes first.
const rolePathSQL = `SELECT session_user, coalesce((SELECT substr(setting, 13) FROM pg_db_role_setting s, unnest(s.setconfig) setting
WHERE setting LIKE 'search_path=%' AND s.setrole = (SELECT oid FROM pg_roles WHERE rolname = session_user)
AND s.setdatabase IN (0, (SELECT oid FROM pg_database WHERE datname = current_database())) ORDER BY s.setdatabase DESC LIMIT 1), '')`

// checkSearchPath refuses the default name if the URL, the environment or the role has a search path that is meant to keep data apart.
// Other programs separate their data in that way, but only Options.Name selects a log. So two clusters would read each other's keys.
func (l *Log) checkSearchPath(ctx context.Context) error {
	if l.opts.AnySearchPath {
		return nil
	}
	return l.exchange(ctx, func(ctx context.Context, c *pgconn.PgConn) error {
		row, err := queryRow(ctx, c, rolePathSQL)
		if err != nil {
			return err
		}
		of, path := "the connection", pgclient.SearchPath(l.connConfig())
		if path == "" {
			of, path = "the role", row[1]
		}
		if !separates(path, row[0]) {
			return nil
		}
		return fmt.Errorf("%w: the search_path of %s (%s) does not select a store, so all search paths would share the schema keelson: "+
			"give each store its own --datastore-name, or remove search_path if that schema is this cluster's", errRefused, of, path)
	})
}

// separates reports whether a role's search path seems meant to keep data apart. That is not so if it leads to public, as the default
// path does, or to the log's own schema.
func separates(path, role string) (personal bool) {
	for schema := range strings.SplitSeq(path, ",") {
		switch strings.ToLower(strings.Trim(schema, `" `)) {
		case "$user":
			personal = role != defaultName
		case "pg_catalog", "pg_temp":
		case "", "public", defaultName:
			return false
		default:
			return true
		}
	}
	return personal
}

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

const (
	// ownSchemaSQL returns whether a schema exists, and whether its tables have the columns of a log.
	ownSchemaSQL = `SELECT (count(*) > 0)::text, (count(*) FILTER (WHERE (r.relname, a.attname) IN
	(('log', 'batch'), ('log', 'meta'), ('head', 'scrubbed'), ('head', 'fence'))) = 4)::text
FROM pg_namespace n LEFT JOIN pg_class r ON r.relnamespace = n.oid AND r.relname IN ('log', 'head')
LEFT JOIN pg_attribute a ON a.attrelid = r.oid WHERE n.nspname = `

	// dropSQL has no CASCADE. So it fails if the schema holds anything else, or if anything depends on its tables.
	dropSQL = "DROP TABLE IF EXISTS %[1]s.head, %[1]s.log, %[1]s.ledger, %[1]s.servers; DROP SCHEMA %[1]s"

	codeDependentObjects = "2BP01"
)

// Drop removes a log with its schema, and what a killed restore has left of a Draft with that name. It succeeds if there is no such
// schema. The calls of servers that still have the log open fail afterwards.
//
// Drop changes nothing and returns drivers.ErrForeign if the schema holds anything but a log, or no log.
func (db *Database) Drop(ctx context.Context, name string) error {
	opts := Options{Database: db, Name: name}.withDefaults()
	opts.Name = name // an empty name must not mean the default
	if err := opts.validate(); err != nil {
		return fmt.Errorf("drop a log: %w", err)
	}
	l := newLog(opts)
	defer l.Close()
	err := l.connect(ctx)
	if err == nil {
		err = l.exchangeIn(ctx, laneWaits, l.drop)
	}
	if err != nil {
		return fmt.Errorf("drop the log %s: %w", name, classify(err))
	}
	return nil
}

func (l *Log) drop(ctx context.Context, c *pgconn.PgConn) error {
	// The lock waits for a Draft with this name, and for another Drop.
	if err := run(ctx, c, beginSQL+"; "+tuneWriteSQL+"; SELECT pg_advisory_xact_lock("+nameLock(l.opts.Name)+")"); err != nil {
		return err
	}
	for _, schema := range [...]string{l.opts.Name, l.opts.Name + draftSuffix} {
		row, err := queryRow(ctx, c, ownSchemaSQL+quoteLiteral(schema))
		switch {
		case err != nil:
			return err
		case row[0] != "true":
			continue
		case row[1] != "true":
			return fmt.Errorf("%w: schema %s has no log, so it was left alone", drivers.ErrForeign, schema)
		}
		if err = run(ctx, c, fmt.Sprintf(dropSQL, pgclient.Quote(schema))); code(err) == codeDependentObjects {
			return fmt.Errorf("%w: another program has objects in schema %s, or objects that use its tables: remove these first: %w", drivers.ErrForeign, schema, err)
		} else if err != nil {
			return err
		}
	}
	return run(ctx, c, commitSQL)
}

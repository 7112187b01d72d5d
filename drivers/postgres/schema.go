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
	"github.com/keelson-io/keelson/internal/node/datastore/pgclient"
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
		Statement: row[0], Role: pgclient.Quote(row[1]),
	}
	return fmt.Errorf("%w: %w: %s", drivers.ErrReadOnly, hidden, row[0])
}

// q puts the schema's name into a statement.
func (l *Log) q(sql string) string { return strings.ReplaceAll(sql, "{schema}", l.quoted) }

// quoteLiteral quotes s as an SQL string. It does not escape backslashes, because Options.validate refuses them in names.
func quoteLiteral(s string) string { return "'" + strings.ReplaceAll(s, "'", "''") + "'" }

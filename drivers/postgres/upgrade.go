package postgres

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/internal/integrity"
	"github.com/keelson-io/keelson/drivers/postgres/pgclient"
)

// An open log has schema 2. So Open migrates a log of schema 1, in one transaction, or fails and changes nothing.
// Log.backfill then adds the checksums of the old rows, while the log is served. DESIGN.md has the reasons.
//
// Releases 0.1 and 0.2 write no checksums and keep no ledger, so their writes would look like damage. In schema 2 they cannot append or
// scrub, because the database refuses their statements. This does not depend on the list of servers.

const (
	// extendSQL adds the columns and the table of schema 2. It changes only the catalogue. Releases 0.3 to 0.6 have added these in
	// steps of their own, so a log of schema 1 may have the column "sums", or all of them.
	extendSQL = `ALTER TABLE {schema}.log ADD COLUMN IF NOT EXISTS sums bigint;
CREATE TABLE {schema}.ledger (number bigint PRIMARY KEY, data bytea NOT NULL)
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

	// layoutSQL returns whether the head row has the column "id" and the column "seal", whether the role may migrate the log, and the role.
	layoutSQL = `SELECT bool_or(attname = 'id')::text, bool_or(attname = 'seal')::text,
	(SELECT bool_and(pg_has_role(relowner, 'USAGE') AND has_schema_privilege(relnamespace, 'CREATE')) FROM pg_class
		WHERE oid IN ('{schema}.log'::regclass, '{schema}.head'::regclass))::text,
	current_user FROM pg_attribute WHERE attrelid = '{schema}.head'::regclass`

	// shutOutSQL makes every append, scrub and ReadIndex of 0.1 and 0.2 fail, because they all name the column "id".
	shutOutSQL = "ALTER TABLE {schema}.head RENAME COLUMN id TO id_in_schema_2"

	// upgradeLock is the class of the advisory locks under which one server at a time migrates a log, or adds checksums to it.
	upgradeLock = migrationLock + 1
)

// layout describes a log's tables.
type layout struct {
	// schema1 goes by the name of a column, and not by the head row. Damage to that row must not get a new seal from a migration.
	schema1 bool
	// extended is set if the tables have the columns of schema 2.
	extended bool
	// owned is set if the role may alter the tables, and create another.
	owned bool
	role  string
}

func (l *Log) layout(ctx context.Context, c *pgconn.PgConn) (layout, error) {
	row, err := queryRow(ctx, c, l.q(layoutSQL))
	if err != nil {
		return layout{}, err
	}
	return layout{schema1: row[0] == "true", extended: row[1] == "true", owned: row[2] == "true", role: row[3]}, nil
}

// upgrade migrates the log if it has schema 1. The caller must roll back after an error.
func (l *Log) upgrade(ctx context.Context, c *pgconn.PgConn) error {
	tables, err := l.layout(ctx, c)
	switch {
	case err != nil || !tables.schema1:
		return err
	case l.opts.ReadOnly:
		return fmt.Errorf("%w: the store has the schema of Keelson 0.1 or 0.2, which this command cannot read. "+
			"Start a server of this version on it once, which migrates it", errRefused)
	case !tables.owned:
		role := pgclient.Quote(tables.role)
		grant := l.q("GRANT CREATE ON SCHEMA {schema} TO " + role + "; ALTER TABLE {schema}.log OWNER TO " + role + "; ALTER TABLE {schema}.head OWNER TO " + role)
		lacks := pgclient.Fault{Kind: pgclient.Forbidden, Text: "the role may not migrate the tables from schema 1", Statement: grant}
		return fmt.Errorf("%w: %w. An administrator must run: %s", drivers.ErrReadOnly, lacks, grant)
	}
	if err := l.examineRowSecurity(ctx, c); err != nil { // the ledger would lack the hidden rows
		return err
	}
	if err := l.switchSchema(ctx, c); err != nil {
		return fmt.Errorf("migrate the tables from schema 1: %w", err)
	}
	return nil
}

// switchSchema is the migration's transaction.
func (l *Log) switchSchema(ctx context.Context, c *pgconn.PgConn) error {
	// The caller's context would expire too early for a long log.
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), 20*l.opts.Answer)
	defer cancel()
	err := run(ctx, c, fmt.Sprintf("%s; %s; SELECT pg_advisory_xact_lock(%d, hashtext(%s))", beginSQL, tuneSQL, upgradeLock, quoteLiteral(l.opts.Name)))
	if err != nil {
		return err
	}
	tables, err := l.layout(ctx, c)
	if err != nil {
		return err
	}
	if !tables.schema1 {
		return run(ctx, c, commitSQL) // another server was faster
	}
	// Look for servers before the lock, which would stall them. A server of 0.1 or 0.2 would not survive the migration.
	if err := l.checkUnused(ctx, c); errors.Is(err, drivers.ErrLocked) {
		return fmt.Errorf("%w: %w. If they all run 0.6, wait a minute instead: they then migrate the tables", errRefused, err)
	} else if err != nil {
		return err
	}
	err = run(ctx, c, l.q(patientSQL+"; LOCK TABLE {schema}.head, {schema}.log"))
	if code(err) == codeLockNotAvailable {
		return fmt.Errorf("another session, such as a dump, is using them: %w", err)
	} else if err != nil {
		return err
	}
	if !tables.extended {
		if err := l.extend(ctx, c); err != nil {
			return err
		}
	}
	h, err := l.takeStock(ctx, c)
	if err != nil {
		return err
	}
	if err := l.setSchema2(ctx, c, h); err != nil {
		return err
	}
	if _, err := l.readView(ctx, c, &viewQuery{above: everywhere}); err != nil { // a log that Open will refuse stays as it was
		return err
	}
	if err := run(ctx, c, commitSQL); err != nil {
		return err
	}
	l.logger.Info("migrated the log's schema; Keelson 0.1 and 0.2 cannot use it any more", "schema", l.opts.Name, "version", schemaVersion)
	return nil
}

// extend runs extendSQL in the open transaction.
func (l *Log) extend(ctx context.Context, c *pgconn.PgConn) error {
	grants, err := queryRow(ctx, c, l.q(grantsSQL))
	if err != nil {
		return err
	}
	return run(ctx, c, strings.Replace(l.q(extendSQL), "{grants}", grants[0], 1))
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

// takeStock stores the ledger of the rows that exist now, and returns the head row that belongs to it. It reads only the primary key.
func (l *Log) takeStock(ctx context.Context, c *pgconn.PgConn) (head, error) {
	var mark, end int64
	err := query(ctx, c, statement{sql: l.q("SELECT scrubbed, (SELECT coalesce(max(position), 0) FROM {schema}.log) FROM {schema}.head")}, func(row [][]byte) error {
		cols := columns{row: row}
		mark, end = cols.int8(), cols.int8()
		return cols.err("head")
	})
	if err != nil {
		return head{}, err
	}
	if mark < 0 || mark > end { // the seal would make the damaged mark look intact
		return head{}, l.corrupt("head", "the log is scrubbed up to %d and ends at %d", mark, end)
	}
	var b integrity.LedgerBuilder
	positions := statement{l.q("SELECT position FROM {schema}.log WHERE position BETWEEN 1 AND $1 ORDER BY position"), []param{int8Param(mark)}}
	err = query(ctx, c, positions, func(row [][]byte) error {
		cols := columns{row: row}
		b.Add(cols.int8())
		return cols.err("log")
	})
	if err != nil {
		return head{}, err
	}
	built := b.Ledger(mark)
	_, err = pipeline(ctx, c, []statement{
		{l.q("INSERT INTO {schema}.ledger (number, data) SELECT * FROM unnest($1::bigint[], $2::bytea[])"), pageParams(built.Pages())},
	}, nil)
	return head{mark: mark, digest: int64(built.Digest()), unchecked: end, reached: end}, err
}

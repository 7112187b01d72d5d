package kinetable

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"slices"
	"strings"
)

// A "block" makes the database refuse all writes to kine's table. A block consists of triggers and the table keelson_takeover.
// They are all created in one transaction, and all removed in one transaction. A block does not change kine's rows.

// Phase is the progress of a takeover.
type Phase int

const (
	// Free means that writes to kine's table are not blocked.
	Free Phase = iota
	// Copying means that writes to the table are blocked, and that Keelson has not served clients yet.
	Copying
	// Owned means that the takeover is complete. Keelson may have newer data than the table.
	Owned
)

// Status describes kine's table, and whether writes to it are blocked.
type Status struct {
	Exists bool
	Phase  Phase
	// Revision is the table's highest id. BlockedAt is the highest id at the moment when the block was created.
	Revision, BlockedAt int64
	// Dropped reports whether Drop has removed the rows, and no rows were put back since.
	Dropped bool
	// Sealed reports whether Seal keeps kine from reading the table.
	Sealed bool
	// PartlySealed reports whether a seal in Postgres lacks one of its two parts, because an earlier release made or changed it.
	// Sealed is then set too, and Seal adds the missing part.
	PartlySealed bool
	// Schema is the Postgres schema that holds the table, or in which the table would be created.
	Schema string
	// NoSchema reports that no schema of the search path exists. Schema is then the last one.
	NoSchema bool
	// Searched lists the schemas in the Postgres search path, even those that do not exist.
	Searched []string
	// PublicBlocked reports whether kine's table in the schema "public" is blocked.
	PublicBlocked bool
	// Shadowed reports whether kine's table is hidden by the schema that is named after the Postgres role.
	// That is the case if the role's schema comes first in the search path, and a later schema has a table named kine.
	Shadowed bool
}

// blockedText is the error that kine gets when it writes to a blocked table.
const blockedText = `'Keelson has taken over this table. To go back to kine, stop Keelson and run: keelson kine release'`

// blockSQL returns the statements that block the table kine.
func blockSQL(d Dialect) []string { return blockTableSQL(d, "kine") }

// blockTableSQL is like blockSQL, for the table that DB.rowsTable names.
func blockTableSQL(d Dialect, table string) []string {
	all := []string{
		`CREATE TABLE keelson_takeover (phase INTEGER NOT NULL, revision BIGINT PRIMARY KEY)`,
		fmt.Sprintf(`INSERT INTO keelson_takeover SELECT %d, COALESCE(MAX(id), 0) FROM kine`, Copying),
	}
	if d == Postgres {
		// CREATE TRIGGER waits for running writes. It comes first, so that the revision in keelson_takeover includes those writes.
		return append([]string{
			`CREATE OR REPLACE FUNCTION keelson_block() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE EXCEPTION ` + blockedText + `; END $$`,
			`CREATE TRIGGER keelson_block BEFORE INSERT OR UPDATE OR DELETE OR TRUNCATE ON ` + table + ` FOR EACH STATEMENT EXECUTE FUNCTION keelson_block()`,
		}, all...)
	}
	for _, op := range []string{"insert", "update", "delete"} {
		all = append(all, `CREATE TRIGGER keelson_block_`+op+` BEFORE `+op+` ON `+table+` BEGIN SELECT RAISE(ABORT, `+blockedText+`); END`)
	}
	return all
}

func unblockSQL(d Dialect) []string {
	all := []string{`DROP TABLE IF EXISTS keelson_takeover`}
	if d == Postgres {
		return append(all, `DROP FUNCTION IF EXISTS keelson_block() CASCADE`)
	}
	return append(all, `DROP TRIGGER IF EXISTS keelson_block_insert`, `DROP TRIGGER IF EXISTS keelson_block_update`, `DROP TRIGGER IF EXISTS keelson_block_delete`)
}

// OpenFile opens an SQLite file, so that the caller can read kine's table and block writes to it.
func OpenFile(ctx context.Context, source string) (*DB, error) {
	d, err := open(ctx, SQLite, sqliteURI(source, "mode=rw&_busy_timeout=5000&_synchronous=EXTRA&_mutex=no"))
	if err != nil {
		return nil, wrapDamage(err, source)
	}
	d.path = source
	d.db.SetMaxIdleConns(0) // keep no idle connection, because DB.Unused would mistake it for a running kine
	return d, nil
}

// kineRelations is a FROM and WHERE clause. It selects kine's tables in all Postgres schemas, and the views that stand for sealed ones.
const kineRelations = `pg_class c JOIN pg_namespace n ON n.oid = relnamespace WHERE relname = 'kine' AND relkind IN ('r', 'p', 'v')`

// Status reads the status. It does not scan the table.
func (d *DB) Status(ctx context.Context) (s Status, err error) {
	query := `SELECT EXISTS (SELECT 1 FROM sqlite_master WHERE name = 'kine'), EXISTS (SELECT 1 FROM sqlite_master WHERE name = 'keelson_takeover'), ''`
	if d.dialect == Postgres {
		// Look only in the first schema of the search path. kine creates its table there, even if a later schema has such a table.
		query = `SELECT to_regclass(quote_ident(current_schema()) || '.kine') IS NOT NULL,
			to_regclass(quote_ident(current_schema()) || '.keelson_takeover') IS NOT NULL, COALESCE(current_schema(), '')`
	}
	var blocked bool
	err = d.db.QueryRowContext(ctx, query).Scan(&s.Exists, &blocked, &s.Schema)
	if err == nil && s.Exists {
		err = d.db.QueryRowContext(ctx, `SELECT COALESCE(MAX(id), 0) FROM kine `+ownQuery).Scan(&s.Revision)
	}
	if err == nil && s.Exists {
		s.Sealed, err = d.dialect.hasColumn(ctx, d.db, "kine", sealedName)
	}
	if err == nil && d.dialect == Postgres {
		var path string
		var hasView bool
		err = d.db.QueryRowContext(ctx, `SELECT lower(replace(current_setting('search_path'), '$user', current_user)),
			EXISTS (SELECT FROM pg_tables WHERE schemaname = 'public' AND tablename = 'keelson_takeover'),
			EXISTS (SELECT FROM `+kineRelations+` AND current_schema() = current_user AND nspname = ANY ((current_schemas(false))[2:])),
			`+hasSealView).Scan(&path, &s.PublicBlocked, &s.Shadowed, &hasView)
		s.PartlySealed = s.Sealed != hasView
		s.Sealed = s.Sealed || hasView
		s.Searched = strings.FieldsFunc(path, func(r rune) bool { return r == ',' || r == '"' || r == ' ' })
		if s.NoSchema = s.Schema == "" && len(s.Searched) > 0; s.NoSchema {
			s.Schema = s.Searched[len(s.Searched)-1]
		}
	}
	if err == nil && blocked {
		err = d.db.QueryRowContext(ctx, `SELECT phase, revision FROM keelson_takeover`).Scan(&s.Phase, &s.BlockedAt)
		if errors.Is(err, sql.ErrNoRows) {
			err = fmt.Errorf("%w: the table keelson_takeover is empty", ErrDamaged)
		}
	}
	if err == nil && blocked && s.Revision == 0 {
		s.Dropped, err = d.dialect.hasColumn(ctx, d.db, "keelson_takeover", "dropped")
	}
	return s, wrapDamage(err, d.path)
}

// Block makes the table refuse writes, and sets the phase to Copying. If the table is missing, Block creates it first, so that kine
// cannot start an empty store there.
func (d *DB) Block(ctx context.Context) error {
	table, err := d.rowsTable(ctx)
	if err != nil {
		return err
	}
	return d.transact(ctx, slices.Concat([]string{createIfMissing(d.dialect)}, unblockSQL(d.dialect), blockTableSQL(d.dialect, table))...)
}

func createIfMissing(d Dialect) string {
	return strings.Replace(filling[d].create, "TABLE", "TABLE IF NOT EXISTS", 1)
}

// Own changes the phase from Copying to Owned.
func (d *DB) Own(ctx context.Context) error {
	return d.transact(ctx, fmt.Sprintf(`UPDATE keelson_takeover SET phase = %d`, Owned))
}

// OwnAt is Block and Own in one transaction, for SQLite. It returns ErrInUse unless the table is at the revision. The phase is then Copying.
func (d *DB) OwnAt(ctx context.Context, revision int64) error {
	own := fmt.Sprintf(`UPDATE keelson_takeover SET phase = %d WHERE revision = %d`, Owned, revision)
	if err := d.transact(ctx, slices.Concat(unblockSQL(SQLite), blockSQL(SQLite), []string{own})...); err != nil {
		return err
	}
	s, err := d.Status(ctx)
	if err == nil && s.Phase != Owned {
		err = fmt.Errorf("%w (the revision rose from %d to %d)", ErrInUse, revision, s.Revision)
	}
	return err
}

// Unblock makes the table readable and writable again. The phase is then Free.
func (d *DB) Unblock(ctx context.Context) error {
	if err := d.Unseal(ctx); err != nil {
		return err
	}
	return d.transact(ctx, append(unblockSQL(d.dialect), dropNote)...)
}

// transactAndCheckpoint also moves the change into SQLite's main file. Another program may keep the WAL open, and a copy may leave that out.
func (d *DB) transactAndCheckpoint(ctx context.Context, statements ...string) error {
	if err := d.transact(ctx, statements...); err != nil || d.dialect != SQLite {
		return err
	}
	return exec(ctx, d.db, `PRAGMA wal_checkpoint(PASSIVE)`)
}

func (d *DB) transact(ctx context.Context, statements ...string) error {
	return d.inTransaction(ctx, func(tx *sql.Tx) error { return exec(ctx, tx, statements...) })
}

func (d *DB) inTransaction(ctx context.Context, fn func(*sql.Tx) error) error {
	tx, err := d.db.BeginTx(ctx, nil)
	if err != nil {
		return err
	}
	defer func() { _ = tx.Rollback() }() // does nothing after Commit
	if d.dialect == Postgres {
		// Limit the search path to its first schema, so that no other schema is changed.
		err = exec(ctx, tx, `SET TRANSACTION ISOLATION LEVEL READ COMMITTED`, `SET LOCAL lock_timeout = '30s'`, `SET LOCAL synchronous_commit = on`,
			`SELECT set_config('search_path', COALESCE(quote_ident(current_schema()), ''), true)`)
	}
	if err == nil {
		err = fn(tx)
	}
	if err != nil {
		return wrapDamage(err, d.path)
	}
	return tx.Commit()
}

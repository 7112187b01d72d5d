package kinetable

import (
	"context"
	"database/sql"
	"fmt"
	"slices"
)

// A "seal" keeps kine from starting and from reading. It renames the column "name", which each of kine's reads of keys needs. It changes
// no row. The servers of earlier releases read only the column "id", so they still start beside a sealed table.
// In Postgres, the seal also puts a view in place of the table, as described below.

// sealedName is the column "name" of a sealed table. It has the version of this format.
const sealedName = "name_sealed_by_keelson_v1"

// renameSQL returns the statements that rename the column of the keys.
func renameSQL(d Dialect, from, to string) []string {
	rename := `ALTER TABLE kine RENAME COLUMN ` + from + ` TO ` + to
	if d == Postgres {
		return []string{rename}
	}
	// Rename the column's index too, so that kine fails when it creates its indexes. Otherwise it would go on to VACUUM the file, and to
	// overwrite the table's definition under KINE_SCHEMA_MIGRATION. SQLite has no ALTER INDEX, but ALTER TABLE checks the edited schema.
	index := fmt.Sprintf(`UPDATE sqlite_master SET name = 'kine_%[2]s_index', sql = replace(sql, name, 'kine_%[2]s_index')
		WHERE name = 'kine_%[1]s_index'`, from, to)
	return []string{`PRAGMA writable_schema = ON`, index, `PRAGMA writable_schema = RESET`, rename}
}

// Seal keeps kine from reading the table. It does nothing if the table is missing or fully sealed.
func (d *DB) Seal(ctx context.Context) error {
	s, err := d.Status(ctx)
	if err != nil || !s.Exists || s.Sealed && !s.PartlySealed {
		return err
	}
	rename := renameSQL(d.dialect, "name", sealedName)
	if d.dialect != Postgres {
		return d.transactAndCheckpoint(ctx, rename...)
	}
	// A dump can hold its lock for long, and the starts of other servers would queue behind these statements.
	patience := []string{`SET LOCAL lock_timeout = '2s'`}
	if !s.Sealed {
		// Commit this part first. It keeps kine out even if the role may not create the view.
		if err := d.transact(ctx, slices.Concat(patience, rename)...); err != nil {
			return err
		}
	}
	// Either part may be missing now, so make the seal anew.
	return d.transact(ctx, slices.Concat(patience, unsealSQL(Postgres), rename, []string{addView})...)
}

// unsealSQL returns the statements that remove a full or partial seal.
func unsealSQL(d Dialect) []string {
	rename := renameSQL(d, sealedName, "name")
	if d == Postgres {
		return append([]string{removeView}, rename...) // an earlier release renames the view's column, but never that of the table behind it
	}
	return rename
}

// Unseal undoes Seal. The table still refuses writes.
func (d *DB) Unseal(ctx context.Context) error {
	if s, err := d.Status(ctx); err != nil || !s.Sealed {
		return err
	}
	return d.transactAndCheckpoint(ctx, unsealSQL(d.dialect)...)
}

// querier is a *sql.Tx or a *sql.DB.
type querier interface {
	QueryRowContext(ctx context.Context, query string, args ...any) *sql.Row
}

// hasColumn reports whether a table in SQLite or Postgres has the column.
func (d Dialect) hasColumn(ctx context.Context, q querier, table, column string) (has bool, err error) {
	query := `SELECT EXISTS (SELECT 1 FROM pragma_table_info(?) WHERE name = ?)`
	if d == Postgres {
		query = `SELECT EXISTS (SELECT FROM pg_attribute WHERE attrelid = to_regclass($1) AND attname = $2)`
	}
	err = q.QueryRowContext(ctx, query, table, column).Scan(&has)
	return has, err
}

// In Postgres the seal has a second part, because "COPY kine TO" names no column. The table is renamed, and a view of it takes the
// name kine. Postgres refuses to copy from a view, even for a superuser. It also refuses to index a view, so kine fails at its start.
// pg_dump dumps the view and the table. A partitioned table would not do, because newer versions of Postgres can copy from one.
//
// Servers of earlier releases read the view as they read the table. They compare its OID with keelson_note_v1, so the note follows the
// name kine. Their "kine drop" fails and changes nothing. Their "kine release" leaves the view, which the present one removes.

const (
	// sealedPrefix is put before the names of the table, its indexes and its sequence. It has the version of this format.
	// The indexes must give up their names too: in a new table, kine would skip an index whose name is taken.
	sealedPrefix = "keelson_v2_"
	// sealedTable has the rows behind the view.
	sealedTable = sealedPrefix + "kine"
)

// isSealView is a condition on a row c of pg_class. It matches the view of a seal.
const isSealView = `c.relname = 'kine' AND c.relkind = 'v'
	AND EXISTS (SELECT FROM pg_class t WHERE t.relnamespace = c.relnamespace AND t.relname = '` + sealedTable + `')`

// hasSealView is an SQL expression that reports whether kine is the view of a seal.
const hasSealView = `EXISTS (SELECT FROM pg_class c WHERE c.oid = to_regclass(quote_ident(current_schema()) || '.kine') AND ` + isSealView + `)`

// rowsTable returns the name of the table that has kine's rows.
func (d *DB) rowsTable(ctx context.Context) (string, error) {
	var hasView bool
	if d.dialect == Postgres {
		if err := d.db.QueryRowContext(ctx, `SELECT `+hasSealView).Scan(&hasView); err != nil {
			return "", err
		}
	}
	if hasView {
		return sealedTable, nil
	}
	return "kine", nil
}

// addView puts the view in place of the table. The view gets the table's owner and readers.
//
// If an operator has dropped an earlier view, its table is still there. That table is renamed to keelson_old_OID_kine.
var addView = `DO $$
DECLARE
	before oid := 'kine'::regclass;
	orphan oid := to_regclass('` + sealedTable + `');
	r record;
BEGIN
	IF orphan IS NOT NULL THEN
		` + changePrefix(`'`+sealedPrefix+`'`, `format('keelson_old_%s_', orphan)`) + `
	END IF;
	` + changePrefix(`''`, `'`+sealedPrefix+`'`) + `
	CREATE VIEW kine AS SELECT * FROM ` + sealedTable + `;
	COMMENT ON VIEW kine IS ` + blockedText + `;
	FOR r IN ` + grantees("kine") + ` LOOP -- from default privileges
		EXECUTE 'REVOKE ALL ON kine FROM ' || r.grantee;
	END LOOP;
	FOR r IN ` + grantees(sealedTable) + ` AND privilege_type = 'SELECT' LOOP
		EXECUTE 'GRANT SELECT ON kine TO ' || r.grantee;
	END LOOP;
	EXECUTE (SELECT 'ALTER VIEW kine OWNER TO ' || relowner::regrole FROM pg_class WHERE oid = before);
	` + moveNote + `
END $$`

// removeView undoes addView. It does nothing if there is no view.
var removeView = `DO $$
DECLARE
	before oid := 'kine'::regclass;
	r record;
BEGIN
	IF ` + hasSealView + ` THEN
		DROP VIEW kine;
		` + changePrefix(`'`+sealedPrefix+`'`, `''`) + `
		` + moveNote + `
	END IF;
END $$`

// dropOrphans drops the tables whose view an operator has dropped.
const dropOrphans = `DO $$
DECLARE
	orphan text;
BEGIN
	FOR orphan IN SELECT tablename FROM pg_tables WHERE schemaname = current_schema()
		AND (tablename ~ '^keelson_old_[0-9]+_kine$' OR tablename = '` + sealedTable + `' AND NOT ` + hasSealView + `)
	LOOP
		EXECUTE format('DROP TABLE %I', orphan);
	END LOOP;
END $$`

// moveNote is PL/pgSQL. If the note is valid and names the relation "before", it then names the present relation kine.
// Any other note stays as it is, so that a seal neither hides nor invents a copy that was put back.
const moveNote = `IF to_regclass('keelson_note_v1') IS NOT NULL THEN
		UPDATE keelson_note_v1 SET kine_oid = to_regclass('kine'), noted_by = txid_current() % 4294967296
			WHERE kine_oid = before AND xmin::text::bigint = noted_by;
	END IF;`

// changePrefix returns PL/pgSQL that renames a table, its indexes and its sequence. from and to are SQL expressions for the text
// before "kine" in their names. An operator's own index keeps its name if that has another form, or might grow beyond 63 bytes.
func changePrefix(from, to string) string {
	return fmt.Sprintf(`FOR r IN SELECT relname, substr(relname, length(%[1]s) + 1) AS plain FROM pg_class, to_regclass(%[1]s || 'kine') AS t
		WHERE starts_with(relname, %[1]s || 'kine') AND octet_length(relname) <= length(%[1]s) + 40 AND (oid = t
			OR oid IN (SELECT indexrelid FROM pg_index WHERE indrelid = t)
			OR relkind = 'S' AND oid IN (SELECT objid FROM pg_depend WHERE classid = 'pg_class'::regclass AND refobjid = t))
		ORDER BY oid <> t -- lock the table first, as its readers do
	LOOP
		EXECUTE format('ALTER TABLE %%I RENAME TO %%I', r.relname, %[2]s || r.plain);
	END LOOP;`, from, to)
}

// grantees returns a query for the roles that have privileges on a relation, without its owner.
func grantees(relation string) string {
	return `SELECT DISTINCT CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END AS grantee FROM pg_class, aclexplode(relacl)
		WHERE oid = to_regclass('` + relation + `') AND grantee <> relowner`
}

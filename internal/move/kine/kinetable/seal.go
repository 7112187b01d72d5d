package kinetable

import (
	"context"
	"database/sql"
	"fmt"
	"slices"
)

// A "seal" keeps kine from starting and from reading. It renames the column "name", which each of kine's reads of keys needs. It changes
// no row. The servers of earlier releases read only the column "id", so they still start beside a sealed table.
// In Postgres, the seal also puts a view in place of the table: see sealview.go.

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

package kinetable

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/owner"
)

// unfinished is the suffix that an SQLite file has while Fill is writing it. In MySQL, Fill instead writes the table under the temporary
// name kine_migrating, because MySQL cannot create a table in a transaction.
const unfinished = ".migrating"

// The definitions of the tables and indexes are copied from kine.
const (
	createSQLite = `CREATE TABLE kine (id INTEGER PRIMARY KEY AUTOINCREMENT, name TEXT, created INTEGER, deleted INTEGER, create_revision INTEGER,
		prev_revision INTEGER, lease INTEGER, value BLOB, old_value BLOB)`
	createPostgres = `CREATE TABLE kine (id BIGSERIAL PRIMARY KEY, name TEXT COLLATE "C", created INTEGER, deleted INTEGER, create_revision BIGINT,
		prev_revision BIGINT, lease INTEGER, value BYTEA, old_value BYTEA)`
	createMySQL = `CREATE TABLE kine_migrating (id BIGINT UNSIGNED AUTO_INCREMENT, name VARCHAR(630) CHARACTER SET ascii, created INTEGER, deleted INTEGER,
		create_revision BIGINT UNSIGNED, prev_revision BIGINT UNSIGNED, lease INTEGER, value MEDIUMBLOB, old_value MEDIUMBLOB, PRIMARY KEY (id))`

	insertSQLite   = `INSERT INTO kine (id, name, created, deleted, create_revision, prev_revision, lease, value) VALUES (?, ?, ?, ?, ?, ?, ?, ?)`
	insertPostgres = `INSERT INTO kine (id, name, created, deleted, create_revision, prev_revision, lease, value) VALUES ($1, $2, $3, $4, $5, $6, $7, $8)`
	insertMySQL    = `INSERT INTO kine_migrating (id, name, created, deleted, create_revision, prev_revision, lease, value) VALUES (?, ?, ?, ?, ?, ?, ?, ?)`

	// oldValues copies each key's previous value to old_value. Like kine, the statement skips a row if the key's previous change is a
	// delete. The join uses the primary key.
	oldValues      = `UPDATE kine SET old_value = p.value FROM kine AS p WHERE p.id = kine.prev_revision AND kine.prev_revision <> 0 AND p.deleted = 0`
	oldValuesMySQL = `UPDATE kine_migrating AS k JOIN kine_migrating AS p ON p.id = k.prev_revision SET k.old_value = p.value
		WHERE k.prev_revision <> 0 AND p.deleted = 0`

	nextPostgres = `SELECT setval(pg_get_serial_sequence('kine', 'id'), (SELECT GREATEST(MAX(id), 1) FROM kine))`
	dropMySQL    = `DROP TABLE IF EXISTS kine_migrating`
	renameMySQL  = `RENAME TABLE kine_migrating TO kine`

	existsPostgres = `SELECT to_regclass('kine') IS NOT NULL`
	existsMySQL    = `SELECT COUNT(*) > 0 FROM information_schema.TABLES WHERE table_schema = DATABASE() AND table_name = 'kine'`
)

// filling has the statements that create the table, insert a row, and finish the table after the last row.
var filling = map[Dialect]struct {
	create, insert string
	finish         []string
}{
	SQLite:   {createSQLite, insertSQLite, []string{oldValues}},
	Postgres: {createPostgres, insertPostgres, []string{oldValues, nextPostgres}},
	MySQL:    {createMySQL, insertMySQL, []string{oldValuesMySQL}},
}

// indexes returns the statements for all indexes that kine would create. They run before the rows are inserted.
func indexes(d Dialect) []string {
	table := "kine"
	if d == MySQL {
		table = "kine_migrating"
	}
	all := []string{
		`CREATE INDEX kine_name_index ON ` + table + ` (name)`,
		`CREATE INDEX kine_name_id_index ON ` + table + ` (name,id)`,
		`CREATE INDEX kine_id_deleted_index ON ` + table + ` (id,deleted)`,
		`CREATE INDEX kine_prev_revision_index ON ` + table + ` (prev_revision)`,
		`CREATE UNIQUE INDEX kine_name_prev_revision_uindex ON ` + table + ` (name, prev_revision)`,
	}
	switch d {
	case SQLite:
		return append(all, `CREATE INDEX kine_id_compact_rev_key_with_prev_revision_index ON kine(id, name, prev_revision) WHERE name != 'compact_rev_key' AND prev_revision != 0`)
	case Postgres:
		return append(all, `CREATE INDEX kine_list_query_index on kine(name, id DESC, deleted)`)
	}
	return all
}

// Vacant returns nil if Fill may create kine's table in source, and ErrExists if the table exists.
func Vacant(ctx context.Context, dialect Dialect, source string) error {
	if dialect == SQLite {
		return vacantFile(source)
	}
	d, err := open(ctx, dialect, source)
	if err != nil {
		return err
	}
	return errors.Join(d.vacant(ctx), d.Close())
}

// vacantFile implements Vacant for SQLite. It also refuses leftover journal files, which SQLite would apply to the new database.
func vacantFile(path string) error {
	for _, suffix := range []string{"", "-wal", "-journal", "-shm"} {
		switch _, err := os.Lstat(path + suffix); {
		case err == nil:
			return fmt.Errorf("kine: %w: %s", ErrExists, path+suffix)
		case !errors.Is(err, fs.ErrNotExist):
			return fmt.Errorf("kine: %w", err)
		}
	}
	return nil
}

func (d *DB) vacant(ctx context.Context) error {
	query := existsPostgres
	if d.dialect == MySQL {
		query = existsMySQL
	}
	var exists bool
	if err := d.db.QueryRowContext(ctx, query).Scan(&exists); err != nil {
		return fmt.Errorf("kine: %w", err)
	}
	if exists {
		return fmt.Errorf("kine: %w: drop it, or use another database", ErrExists)
	}
	return nil
}

// Fill creates and fills the table. The callback must add the changes in id order. After an error or a crash there is no table.
func Fill(ctx context.Context, dialect Dialect, source string, fill func(add func(*Change) error) error) error {
	if err := Vacant(ctx, dialect, source); err != nil {
		return err
	}
	if dialect == SQLite {
		return fillFile(ctx, source, fill)
	}
	d, err := open(ctx, dialect, source)
	if err != nil {
		return err
	}
	err = d.fill(ctx, fill)
	if err == nil && dialect == MySQL {
		_, err = d.db.ExecContext(ctx, renameMySQL)
	}
	if err = errors.Join(err, d.Close()); err != nil {
		return fmt.Errorf("kine: fill: %w", err)
	}
	return nil
}

// fillFile writes an SQLite file under a temporary name, and renames the file to path.
func fillFile(ctx context.Context, path string, fill func(add func(*Change) error) error) error {
	work := path + unfinished
	err := disk.CreateWhole(path, work, func() error {
		file, err := owner.OpenFile(work, os.O_CREATE|os.O_EXCL, 0o600) // the file holds all values, so only its owner may read it
		if err != nil {
			return err
		}
		if err := file.Close(); err != nil {
			return err
		}
		// Turn off syncs, because the file need not be durable until it is renamed.
		d, err := open(ctx, SQLite, sqliteURI(work, "mode=rwc&_journal_mode=MEMORY&_synchronous=OFF"))
		if err != nil {
			return err
		}
		return errors.Join(d.fill(ctx, fill), d.Close())
	})
	if err == nil {
		err = disk.SyncStrictly(filepath.Dir(path))
	}
	if err != nil {
		return fmt.Errorf("kine: fill: %w", err)
	}
	return nil
}

func (d *DB) fill(ctx context.Context, fill func(add func(*Change) error) error) error {
	s := filling[d.dialect]
	statements := append([]string{s.create}, indexes(d.dialect)...)
	if d.dialect == MySQL {
		// In MySQL, CREATE would end the transaction. So run these statements before the transaction begins.
		if err := exec(ctx, d.db, append([]string{dropMySQL}, statements...)...); err != nil {
			return err
		}
		statements = nil
	}
	tx, err := d.db.BeginTx(ctx, nil)
	if err != nil {
		return err
	}
	defer func() { _ = tx.Rollback() }() // does nothing after Commit
	if err := exec(ctx, tx, statements...); err != nil {
		return err
	}
	if err := insertAll(ctx, tx, s.insert, fill); err != nil {
		return err
	}
	if err := exec(ctx, tx, s.finish...); err != nil {
		return err
	}
	return tx.Commit()
}

// executor is a *sql.Tx or a *sql.DB.
type executor interface {
	ExecContext(ctx context.Context, query string, args ...any) (sql.Result, error)
}

func exec(ctx context.Context, e executor, statements ...string) error {
	for _, s := range statements {
		if _, err := e.ExecContext(ctx, s); err != nil {
			return err
		}
	}
	return nil
}

func insertAll(ctx context.Context, tx *sql.Tx, insert string, fill func(add func(*Change) error) error) (err error) {
	stmt, err := tx.PrepareContext(ctx, insert)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, stmt.Close()) }()
	return fill(func(c *Change) error {
		value := c.Value
		if value == nil && !c.Deleted {
			value = []byte{} // store an empty value, not NULL
		}
		_, err := stmt.ExecContext(ctx, c.ID, c.Name, number(c.Created), number(c.Deleted), c.CreateRevision, c.PrevRevision, c.Lease, value)
		if err != nil {
			return fmt.Errorf("key %q at revision %d: %w", c.Name, c.ID, err)
		}
		return nil
	})
}

func number(b bool) int {
	if b {
		return 1
	}
	return 0
}

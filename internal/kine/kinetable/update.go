package kinetable

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"slices"
	"strings"
)

// Update is one transaction on a kept file. It is valid only inside the callback of DB.Update.
type Update struct {
	// Header is written at the end.
	Header
	ctx      context.Context
	tx       *sql.Tx
	prepared map[string]*sql.Stmt
	// lowest is the lowest id that this update has given out, or 0.
	lowest int64
	vacuum bool
}

// ErrChanged means that another program has changed the file since the caller read its marks.
var ErrChanged = errors.New("another program has just changed the file")

// Update calls fn, and commits its changes durably. It fails with ErrChanged unless the file still has the given marks.
func (d *DB) Update(ctx context.Context, marks Marks, fn func(*Update) error) (err error) {
	defer func() { err = wrapDamage(err, d.path) }()
	// In WAL mode readers and this writer do not wait for each other. A copy that VACUUM INTO has made is in another mode.
	// FAST zeroes deleted bytes only in pages that are written anyway.
	if err := exec(ctx, d.db, `PRAGMA journal_mode = WAL`, `PRAGMA secure_delete = FAST`); err != nil {
		return err
	}
	tx, err := d.db.BeginTx(ctx, nil)
	if err != nil {
		return err
	}
	defer func() { _ = tx.Rollback() }() // does nothing after Commit
	switch now, err := readMarks(ctx, tx); {
	case err != nil:
		return err
	case now != marks:
		return ErrChanged
	}
	if marks.ID != 0 { // see guardSQL
		if err := exec(ctx, tx, `DELETE FROM keelson_file`); err != nil {
			return err
		}
	}
	u := &Update{Header: marks.Header, ctx: ctx, tx: tx, prepared: map[string]*sql.Stmt{}}
	if err := fn(u); err != nil {
		return err
	}
	if err := u.writeHeader(); err != nil {
		return err
	}
	if err := tx.Commit(); err != nil || !u.vacuum {
		return err
	}
	return exec(ctx, d.db, `VACUUM`)
}

// ZeroFreedPages makes the update overwrite each page that it frees. Those pages then need room in the WAL.
func (u *Update) ZeroFreedPages() error { return exec(u.ctx, u.tx, `PRAGMA secure_delete = ON`) }

// Vacuum has the file rewritten after the commit, without its free pages and without any deleted byte. That needs a temporary file.
func (u *Update) Vacuum() error {
	u.vacuum = true
	return nil
}

// statement returns a prepared statement. The end of the transaction closes it.
func (u *Update) statement(query string) (s *sql.Stmt, err error) {
	if s = u.prepared[query]; s == nil {
		s, err = u.tx.PrepareContext(u.ctx, query)
		u.prepared[query] = s
	}
	return s, err
}

// run executes a short statement. With a context that can end, the driver would start a goroutine for it.
func (u *Update) run(query string, args ...any) error {
	s, err := u.statement(query)
	if err == nil {
		_, err = s.Exec(args...)
	}
	return err
}

func (u *Update) writeHeader() error {
	err := u.run(`INSERT INTO keelson_file (format, id, serial, revision, point, top, off, keys_sum, leases_sum, settings_sum)
		VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?)`,
		keptFormat, int64(u.ID), u.Serial, u.Revision, u.Point, u.Top, u.Off, int64(u.sums.keys), int64(u.sums.leases), int64(u.sums.settings))
	if err != nil {
		return err
	}
	// kine continues from this number, and vCluster reads it as the store's revision.
	if err := u.run(`DELETE FROM sqlite_sequence WHERE name = 'kine'`); err != nil {
		return err
	}
	return u.run(`INSERT INTO sqlite_sequence (name, seq) VALUES ('kine', ?)`, max(u.Revision, u.Top))
}

// guardSQL makes a sealed file refuse the writes of other programs. Only inside an update is there no header.
// The triggers have the names of a block's, so that whatever removes a block removes them too.
func guardSQL() (all []string) {
	for _, op := range []string{"insert", "update", "delete"} {
		all = append(all, `CREATE TRIGGER keelson_block_`+op+` BEFORE `+op+` ON kine WHEN EXISTS (SELECT 1 FROM keelson_file)
			BEGIN SELECT RAISE(ABORT, 'Keelson keeps this table. Change keys through its API, or run keelson kine release on a copy'); END`)
	}
	return all
}

// reset drops all tables of kine and Keelson, and creates a sealed table kine and the header's table.
func (u *Update) reset() error {
	u.Top, u.Off, u.sums = 0, NotOff, sums{}
	return exec(u.ctx, u.tx, slices.Concat(unblockSQL(SQLite), dropSideTables(), []string{
		dropNote, `DROP TABLE IF EXISTS keelson_file`, `DROP TABLE IF EXISTS kine`,
		strings.Replace(createSQLite, "name", sealedName, 1),
		`CREATE TABLE keelson_file (format INTEGER, id INTEGER, serial INTEGER, revision INTEGER, point TEXT, top INTEGER, off INTEGER,
			keys_sum INTEGER, leases_sum INTEGER, settings_sum INTEGER)`,
	})...)
}

// Clear turns any file into a sealed, kept one without keys.
func (u *Update) Clear() error {
	if err := u.reset(); err != nil {
		return err
	}
	return exec(u.ctx, u.tx, append(guardSQL(),
		`CREATE TABLE keelson_keys (main INTEGER, sub INTEGER, id INTEGER, version INTEGER, lease INTEGER, renamed INTEGER, hash INTEGER,
			PRIMARY KEY (main, sub)) WITHOUT ROWID`,
		`CREATE TABLE keelson_leases (id INTEGER PRIMARY KEY, ttl INTEGER)`,
		`CREATE TABLE keelson_settings (n INTEGER PRIMARY KEY, kind INTEGER, data BLOB)`)...)
}

// TurnOff leaves the file as DB.Drop does, but with a header. The old rows keep their pages until DB.Drop is called.
func (u *Update) TurnOff(why Off) error {
	// DROP TABLE would read every page of a swollen table, and write each to the WAL if SQLite erases what it deletes.
	// So the table is only unlinked. VACUUM frees its pages unread.
	err := exec(u.ctx, u.tx, `PRAGMA writable_schema = ON`, `DELETE FROM sqlite_master WHERE tbl_name = 'kine'`, `PRAGMA writable_schema = RESET`)
	if err != nil {
		return err
	}
	if err := u.reset(); err != nil {
		return err
	}
	u.Off = why
	return exec(u.ctx, u.tx, slices.Concat(blockSQL(SQLite), markDropped)...)
}

// compactID is the id of the row with the compact revision. etcd has no change at revision 1.
const compactID = 1

// Open makes a sealed file ready for kine. It does nothing to an open one.
func (u *Update) Open() error {
	if u.Top > 0 {
		return nil
	}
	err := exec(u.ctx, u.tx, append(unblockSQL(SQLite),
		`ALTER TABLE kine RENAME COLUMN `+sealedName+` TO name`, fmt.Sprintf(`UPDATE kine SET id = %d - id WHERE id < 0`, u.Revision))...)
	if err != nil {
		return err
	}
	// kine accepts a watch that begins at its compact revision. The file lacks the deletes of u.Revision, so it is compacted above that.
	if err := u.tx.QueryRowContext(u.ctx, `SELECT MAX(COALESCE(MAX(id), 0), ?) FROM kine`, u.Revision+1).Scan(&u.Top); err != nil {
		return err
	}
	const insert = `INSERT OR IGNORE INTO kine (id, name, created, deleted, create_revision, prev_revision, lease, value) VALUES (?, ?, ?, ?, 0, ?, 0, x'')`
	if err := u.run(insert, compactID, CompactName, 1, 0, u.Top); err != nil {
		return err
	}
	return u.run(insert, u.Top, GapName(u.Top), 0, 1, 0) // unless a key has that id
}

// Seal undoes Open. It also removes the indexes and the health key that a start of kine adds. It does nothing to a sealed file.
func (u *Update) Seal() error {
	if u.Top == 0 {
		return nil
	}
	var index string
	var statements []string
	err := forRows(u.ctx, u.tx, `SELECT name FROM sqlite_master WHERE type = 'index' AND tbl_name = 'kine'`, []any{&index}, func() error {
		statements = append(statements, `DROP INDEX "`+strings.ReplaceAll(index, `"`, `""`)+`"`)
		return nil
	})
	if err != nil {
		return err
	}
	statements = append(statements,
		fmt.Sprintf(`DELETE FROM kine WHERE id = %d OR id >= %d AND (id > %[2]d OR deleted = 1)`, compactID, u.Top),
		fmt.Sprintf(`UPDATE kine SET id = %d - id WHERE id > %[1]d`, u.Revision),
		`ALTER TABLE kine RENAME COLUMN name TO `+sealedName)
	u.Top = 0
	return exec(u.ctx, u.tx, append(statements, guardSQL()...)...)
}

// Revisions returns the revisions of all keys, in ascending order.
func (u *Update) Revisions() (all []Revision, err error) {
	var r Revision
	err = forRows(u.ctx, u.tx, `SELECT main, sub FROM keelson_keys ORDER BY main, sub`, []any{&r.Main, &r.Sub}, func() error {
		all = append(all, r)
		return nil
	})
	return all, err
}

// Put adds a key to a sealed file. The caller must delete the key's earlier revision.
func (u *Update) Put(k *KeptKey) (err error) {
	id := k.Main
	if k.Sub > 0 {
		if id, err = u.nextNegative(); err != nil {
			return err
		}
	}
	c := k.row(id)
	err = u.run(`INSERT INTO kine (id, `+sealedName+`, created, deleted, create_revision, prev_revision, lease, value) VALUES (?, ?, ?, 0, ?, ?, ?, ?)`,
		id, c.Name, number(c.Created), c.CreateRevision, c.PrevRevision, c.Lease, c.Value)
	if err != nil {
		return err
	}
	hash := k.hash()
	u.sums.keys += hash
	return u.run(`INSERT INTO keelson_keys VALUES (?, ?, ?, ?, ?, ?, ?)`, k.Main, k.Sub, id, k.Version, k.Lease.ID, number(c.Name != k.Name), int64(hash))
}

func (u *Update) nextNegative() (int64, error) {
	if u.lowest == 0 {
		if err := u.tx.QueryRowContext(u.ctx, `SELECT MIN(COALESCE(MIN(id), 0), 0) FROM kine`).Scan(&u.lowest); err != nil {
			return 0, err
		}
	}
	u.lowest--
	return u.lowest, nil
}

// Delete removes the key with a revision from a sealed file, if there is one.
func (u *Update) Delete(r Revision) error {
	find, err := u.statement(`SELECT id, hash FROM keelson_keys WHERE main = ? AND sub = ?`)
	if err != nil {
		return err
	}
	var id, hash int64
	switch err := find.QueryRow(r.Main, r.Sub).Scan(&id, &hash); {
	case errors.Is(err, sql.ErrNoRows):
		return nil
	case err != nil:
		return err
	}
	u.sums.keys -= uint64(hash)
	if err := u.run(`DELETE FROM kine WHERE id = ?`, id); err != nil {
		return err
	}
	return u.run(`DELETE FROM keelson_keys WHERE main = ? AND sub = ?`, r.Main, r.Sub)
}

// Grant adds a lease.
func (u *Update) Grant(l Lease) error {
	u.sums.leases += l.hash()
	return u.run(`INSERT INTO keelson_leases VALUES (?, ?)`, l.ID, l.TTL)
}

// Revoke removes a lease that the file has.
func (u *Update) Revoke(l Lease) error {
	u.sums.leases -= l.hash()
	return u.run(`DELETE FROM keelson_leases WHERE id = ?`, l.ID)
}

// RevokeAll removes all leases.
func (u *Update) RevokeAll() error {
	u.sums.leases = 0
	return u.run(`DELETE FROM keelson_leases`)
}

// SetSettings replaces the settings, unless the file has just these.
func (u *Update) SetSettings(settings []Setting) error {
	if u.HasSettings(settings) {
		return nil
	}
	u.sums.settings = sumOf(settings)
	err := u.run(`DELETE FROM keelson_settings`)
	for i := 0; i < len(settings) && err == nil; i++ {
		err = u.run(`INSERT INTO keelson_settings VALUES (?, ?, ?)`, i, settings[i].Kind, settings[i].Data)
	}
	return err
}

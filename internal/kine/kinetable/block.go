package kinetable

import (
	"bytes"
	"cmp"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	sqlite3 "github.com/mattn/go-sqlite3"

	"github.com/keelson-io/keelson/drivers/postgres/pgclient"
	"github.com/keelson-io/keelson/internal/base/wait"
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

// ErrInUse means that a kine process is still using the table.
var ErrInUse = errors.New("kine's table is still in use: stop every kine on this database, and start again")

// observeFor is how long DB.Unused watches for activity. It must exceed the poll interval of an idle kine, which is one second.
const observeFor = 1500 * time.Millisecond

// ownQuery marks Keelson's queries, so that probeSessions does not mistake them for kine's.
const ownQuery = "/* keelson */"

// Unused returns ErrInUse if it finds a running kine. It may miss an idle kine. That is safe, because Block makes kine's writes fail.
func (d *DB) Unused(ctx context.Context) error {
	before, err := d.Status(ctx)
	if err != nil {
		return err
	}
	probe := d.probeFile
	if d.dialect == Postgres {
		probe = d.probeSessions
	}
	if certain, err := probe(ctx, 0); certain || err != nil {
		return err
	}
	if !wait.Sleep(ctx, observeFor) {
		return ctx.Err()
	}
	if _, err := probe(ctx, observeFor); err != nil {
		return err
	}
	after, err := d.Status(ctx)
	if err == nil && after.Revision != before.Revision {
		return fmt.Errorf("%w (the revision rose from %d to %d)", ErrInUse, before.Revision, after.Revision)
	}
	return err
}

// probeFile detects a running kine by trying to lock the whole file. In WAL mode the answer is certain, because any open connection
// makes the lock fail. In other journal modes, probeFile also checks whether any process in /proc has the file open.
func (d *DB) probeFile(ctx context.Context, _ time.Duration) (certain bool, err error) {
	var mode string
	probe, err := open(ctx, SQLite, sqliteURI(d.path, "mode=rw&_locking_mode=EXCLUSIVE&_busy_timeout=1000"))
	if err == nil {
		err = exec(ctx, probe.db, `BEGIN EXCLUSIVE; COMMIT`)
		if err == nil {
			err = probe.db.QueryRowContext(ctx, `PRAGMA journal_mode`).Scan(&mode)
		}
		err = errors.Join(err, probe.Close())
	}
	if e, ok := errors.AsType[sqlite3.Error](err); ok && e.Code == sqlite3.ErrBusy {
		return true, fmt.Errorf("%w (%s has %s open. A reader such as Litestream must stop for this one start too)", ErrInUse, Holder(d.path), d.path)
	}
	if err != nil || mode == "wal" {
		return true, err
	}
	if len(holders(d.path)) > 0 {
		return true, fmt.Errorf("%w (%s has %s open)", ErrInUse, Holder(d.path), d.path)
	}
	return false, nil
}

// holders returns the IDs of the processes that have a file open, as far as /proc shows them.
func holders(path string) (pids []string) {
	links, _ := filepath.Glob("/proc/[0-9]*/fd/*")
	own, _ := os.Stat(path)
	for _, link := range links {
		// Call Stat only if the file name matches, because Stat may hang on an unrelated file system.
		if target, _ := os.Readlink(link); filepath.Base(target) == filepath.Base(path) {
			if other, err := os.Stat(link); err == nil && os.SameFile(own, other) {
				pids = append(pids, strings.Split(link, "/")[2])
			}
		}
	}
	return slices.Compact(pids)
}

// Holder names the other processes that have a file open, for a message. A process in another container has no name here.
func Holder(path string) string {
	var names []string
	for _, pid := range holders(path) {
		if name, err := os.ReadFile("/proc/" + pid + "/comm"); err == nil && pid != strconv.Itoa(os.Getpid()) {
			names = append(names, fmt.Sprintf("%s (process %s)", bytes.TrimSpace(name), pid))
		}
	}
	return cmp.Or(strings.Join(names, " or "), "another program")
}

// probeSessions looks in pg_stat_activity for recent queries on the table. Without extra privileges, a Postgres role sees only its own
// queries there. If several schemas have a table named kine, probeSessions reports nothing, because a query's text does not show
// which of these tables it uses.
func (d *DB) probeSessions(ctx context.Context, within time.Duration) (certain bool, err error) {
	var found bool
	err = d.db.QueryRowContext(ctx, `SELECT (SELECT count(*) FROM `+kineRelations+`) = 1 AND EXISTS (SELECT FROM pg_stat_activity
		WHERE datname = current_database() AND backend_type = 'client backend' AND query ~* '(from|into|update)\s+kine\M' AND strpos(query, $1) = 0
		AND query_start > now() - $2 * interval '1 ms')`, ownQuery, within.Milliseconds()).Scan(&found)
	if found {
		err = fmt.Errorf("%w (pg_stat_activity shows queries of the table)", ErrInUse)
	}
	return found, err
}

// Dropped rows are recorded by the column "dropped" of the table keelson_takeover. They are not a Phase, because earlier versions of
// Keelson must still find the phase Owned.

// markDropped follows blockSQL.
var markDropped = []string{`ALTER TABLE keelson_takeover ADD COLUMN dropped INTEGER`, fmt.Sprintf(`UPDATE keelson_takeover SET phase = %d`, Owned)}

// ErrRead means that Drop is complete, but a reader keeps the file from shrinking until a later checkpoint.
var ErrRead = errors.New("another program is reading the file")

// Drop removes all rows, and returns their space to the file system. The table stays blocked, in the phase Owned.
// Drop may be repeated. It creates the table if it is missing.
func (d *DB) Drop(ctx context.Context) error {
	table, err := d.rowsTable(ctx)
	if err != nil {
		return err
	}
	remove := []string{`DELETE FROM kine`}
	if d.dialect == Postgres {
		remove = []string{`TRUNCATE ` + table, dropOrphans}
	}
	err = d.transact(ctx, slices.Concat([]string{createIfMissing(d.dialect)}, unblockSQL(d.dialect), remove, blockTableSQL(d.dialect, table), markDropped)...)
	if err != nil || d.dialect == Postgres {
		return err
	}
	// The deleted rows are still in the file. In WAL mode they leave the file only with a checkpoint, which a reader can hold up.
	var busy bool
	var frames, copied int64
	if err = exec(ctx, d.db, `VACUUM`); err == nil {
		err = d.db.QueryRowContext(ctx, `PRAGMA wal_checkpoint(TRUNCATE)`).Scan(&busy, &frames, &copied)
	}
	if busy {
		err = ErrRead
	}
	if err != nil {
		return fmt.Errorf("the rows are deleted, but their bytes are still in the file, so repeat the command: %w", err)
	}
	return nil
}

// Handover describes how kine gets its table in Postgres back from a store.
type Handover struct {
	// Store is the schema of the store, and Aside its new name. Both are empty if the store is missing.
	Store, Aside string
	// Freeze is a statement that keeps the writers of the store out. Optional.
	Freeze string
	// Revision is where kine continues. If it is above the table's, the table is compacted there.
	// It must then be far above every revision of the store.
	Revision int64
	// Keys yields the keys that replace the table's rows. It is optional, and needs a Revision above the table's.
	Keys func(add func(*KeptKey) error) error
}

// HandOver is like Unblock for Postgres, and also carries out h. It takes one transaction, so a crash changes nothing, and kine never
// sees a table that is half ready.
func (d *DB) HandOver(ctx context.Context, s Status, h Handover) error {
	open := []string{createIfMissing(Postgres)}
	if s.Sealed {
		open = unsealSQL(Postgres)
	}
	first := slices.Concat([]string{h.Freeze}, open, unblockSQL(Postgres), []string{dropNote, disableTimeouts})
	var last []string
	if h.Keys != nil {
		first = append(first, `TRUNCATE kine`)
	}
	if h.Revision > s.Revision {
		// The tables of old versions of kine have 32-bit revisions. kine's own schema migration widens them in the same way.
		first = append(first, `ALTER TABLE kine ALTER id TYPE BIGINT, ALTER create_revision TYPE BIGINT, ALTER prev_revision TYPE BIGINT`,
			`ALTER SEQUENCE IF EXISTS kine_id_seq AS BIGINT`, `DELETE FROM kine WHERE name = '`+CompactName+`'`)
		last = []string{fmt.Sprintf(`INSERT INTO kine (%s) VALUES (%d, '%s', 1, 0, 0, %[2]d, 0, '')`, columns, h.Revision, CompactName), nextPostgres}
	}
	if h.Store != "" {
		last = append(last, `ALTER SCHEMA `+pgclient.Quote(h.Store)+` RENAME TO `+pgclient.Quote(h.Aside))
	}
	return d.inTransaction(ctx, func(tx *sql.Tx) error {
		err := exec(ctx, tx, first...)
		if err == nil && h.Keys != nil {
			err = insertAll(ctx, tx, insertPostgres, h.rows)
		}
		if err != nil {
			return err
		}
		return exec(ctx, tx, last...)
	})
}

// rows yields a row for each key. Of the keys that share a revision, all but the first get an unused id just below h.Revision.
func (h Handover) rows(add func(*Change) error) error {
	spare := h.Revision
	return h.Keys(func(k *KeptKey) error {
		if k.Sub == 0 {
			return add(k.row(k.Main))
		}
		spare--
		return add(k.row(spare))
	})
}

// The table keelson_note_v1 shows whether kine's table is a copy that was put back. Earlier releases ignore it.
// In SQLite, release 0.5 has put a serial number into it.
// In Postgres it has the OIDs of kine's table and of the store, and the ID of the transaction that noted them.
//
// The note is lost if an operator drops kine's schema. So the store has a mark too: a comment on its table head. The mark names kine's
// schema and the store's OID. So it is void in a store that was restored from a dump.

// storeMark is the pattern of the mark, for Postgres's function format. It has the version of this format.
const storeMark = `'Keelson v1: the store with OID %s has replaced the table %s.kine'`

const dropNote = `DROP TABLE IF EXISTS keelson_note_v1`

// Serial returns the number in an SQLite file, or 0.
func (d *DB) Serial(ctx context.Context) (serial int64, err error) {
	var noted bool
	err = d.db.QueryRowContext(ctx, `SELECT EXISTS (SELECT 1 FROM sqlite_master WHERE name = 'keelson_note_v1')`).Scan(&noted)
	if err == nil && noted {
		err = d.db.QueryRowContext(ctx, `SELECT COALESCE(MAX(serial), 0) FROM keelson_note_v1`).Scan(&serial)
	}
	return serial, wrapDamage(err, d.path)
}

// Origin says whether kine's table in Postgres is the one that NoteTable has seen.
type Origin int

const (
	// Unnoted means that the note or the mark is missing, or that the note or the store was itself restored.
	Unnoted Origin = iota
	// Noted means that the table is the same.
	Noted
	// Replaced means that the table was made anew, and the note and the store were not.
	Replaced
	// Removed means that the table or its whole schema was dropped, and the store was not.
	Removed
)

// Origin compares kine's table in Postgres with its note. store is the schema of Keelson's data.
func (d *DB) Origin(ctx context.Context, s Status, store string) (Origin, error) {
	var noted, marked, same bool
	err := d.db.QueryRowContext(ctx, `SELECT to_regclass(quote_ident(current_schema()) || '.keelson_note_v1') IS NOT NULL,
		EXISTS (SELECT FROM pg_description WHERE description = format(`+storeMark+`, (`+storeOID+`), $2::text))`, store, s.Schema).Scan(&noted, &marked)
	if err == nil && noted {
		err = d.db.QueryRowContext(ctx, `SELECT kine_oid IS NOT DISTINCT FROM to_regclass('kine') FROM keelson_note_v1
			WHERE xmin::text::bigint = noted_by AND store_oid = (`+storeOID+`)`, store).Scan(&same)
	}
	if errors.Is(err, sql.ErrNoRows) {
		noted, err = false, nil
	}
	switch {
	case err != nil:
		return Unnoted, err
	case (noted || marked) && (!s.Exists || s.Phase == Free):
		return Removed, nil
	case noted && !same:
		return Replaced, nil
	case noted && marked:
		return Noted, nil
	}
	return Unnoted, nil
}

// storeOID selects the OID of the first table in the schema $1. A restore makes all tables anew, but may keep the schema.
const storeOID = `SELECT COALESCE(MIN(c.oid::bigint), 0) FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
	WHERE n.nspname = $1 AND c.relkind = 'r'`

// NoteTable records that the present table in Postgres belongs to the present store in this schema.
func (d *DB) NoteTable(ctx context.Context, store string) error {
	var oid int64
	if err := d.db.QueryRowContext(ctx, storeOID, store).Scan(&oid); err != nil {
		return err
	}
	return d.transact(ctx, `CREATE TABLE IF NOT EXISTS keelson_note_v1 (kine_oid oid PRIMARY KEY, store_oid bigint NOT NULL, noted_by bigint NOT NULL)`,
		`DELETE FROM keelson_note_v1`,
		fmt.Sprintf(`INSERT INTO keelson_note_v1 VALUES ('kine'::regclass::oid, %d, txid_current() %% 4294967296)`, oid),
		fmt.Sprintf(`DO $$ BEGIN EXECUTE 'COMMENT ON TABLE %s.head IS ' || quote_literal(format(%s, %d, current_schema())); END $$`, pgclient.Quote(store), storeMark, oid))
}

package kinetable

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
)

// The table keelson_note_v1 shows whether kine's table is a copy that was put back. Earlier releases ignore it.
// In SQLite it has a serial number. In Postgres it has the OID of kine's table, and the ID of the transaction that noted it.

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

// SetSerial writes the number into an SQLite file.
func (d *DB) SetSerial(ctx context.Context, serial int64) error {
	err := d.transact(ctx, `CREATE TABLE IF NOT EXISTS keelson_note_v1 (serial INTEGER NOT NULL)`, `DELETE FROM keelson_note_v1`,
		fmt.Sprintf(`INSERT INTO keelson_note_v1 VALUES (%d)`, serial))
	if err != nil {
		return err
	}
	return exec(ctx, d.db, `PRAGMA wal_checkpoint(PASSIVE)`) // another program may keep the WAL open, and a copy may leave that out
}

// Origin says whether kine's table in Postgres is the one that NoteTable has seen.
type Origin int

const (
	// Unnoted means that there is no note, or that the note was itself read in from a dump.
	Unnoted Origin = iota
	// Noted means that the table is the same.
	Noted
	// Replaced means that the table was made anew, and the note was not.
	Replaced
)

// Origin compares kine's table in Postgres with its note. The table must exist.
func (d *DB) Origin(ctx context.Context) (Origin, error) {
	var noted, same bool
	err := d.db.QueryRowContext(ctx, `SELECT to_regclass(quote_ident(current_schema()) || '.keelson_note_v1') IS NOT NULL`).Scan(&noted)
	if err != nil || !noted {
		return Unnoted, err
	}
	err = d.db.QueryRowContext(ctx, `SELECT kine_oid = 'kine'::regclass::oid FROM keelson_note_v1 WHERE xmin::text::bigint = noted_by`).Scan(&same)
	switch {
	case errors.Is(err, sql.ErrNoRows):
		return Unnoted, nil
	case err != nil:
		return Unnoted, err
	case same:
		return Noted, nil
	}
	return Replaced, nil
}

// NoteTable records the present table in Postgres.
func (d *DB) NoteTable(ctx context.Context) error {
	return d.transact(ctx, `CREATE TABLE IF NOT EXISTS keelson_note_v1 (kine_oid oid PRIMARY KEY, noted_by bigint NOT NULL)`,
		`DELETE FROM keelson_note_v1`, `INSERT INTO keelson_note_v1 VALUES ('kine'::regclass::oid, txid_current() % 4294967296)`)
}

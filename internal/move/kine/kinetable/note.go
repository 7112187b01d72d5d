package kinetable

import (
	"context"
	"database/sql"
	"errors"
	"fmt"

	"github.com/keelson-io/keelson/internal/node/datastore/pgclient"
)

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

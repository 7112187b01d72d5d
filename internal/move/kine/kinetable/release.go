package kinetable

import (
	"context"
	"database/sql"
	"fmt"
	"slices"

	"github.com/keelson-io/keelson/internal/node/datastore/pgclient"
)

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

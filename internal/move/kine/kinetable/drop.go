package kinetable

import (
	"context"
	"errors"
	"fmt"
	"slices"
)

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

package kinetable

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strings"

	sqlite3 "github.com/mattn/go-sqlite3" // also the driver sqlite3
)

// ErrDamaged says that a table, or the file that it is in, is not as its database wrote it.
var ErrDamaged = errors.New("the database is damaged")

// Check looks for damage that a reading does not meet, and returns ErrDamaged if there is some. In SQLite it goes through the whole file and compares each
// index with its table. Only PRAGMA integrity_check does that: quick_check leaves the comparison out. Other databases have no such check that is safe for a server in use.
func (v *View) Check(ctx context.Context) error {
	if v.dialect != SQLite {
		return nil
	}
	// It looks up each row in each index: with SQLite's usual 2 MB of cache that reads most pages many times.
	if err := exec(ctx, v.tx, `PRAGMA cache_size = -131072`); err != nil {
		return err
	}
	var found string
	if err := v.tx.QueryRowContext(ctx, `PRAGMA integrity_check(1)`).Scan(&found); err != nil {
		return err
	}
	if err := exec(ctx, v.tx, `PRAGMA cache_size = -2000`); err != nil || found == "ok" {
		return err
	}
	found = strings.TrimPrefix(found, "*** in database main ***\n")
	return fmt.Errorf("%w: SQLite finds: %s%s", ErrDamaged, strings.ReplaceAll(found, "\n", "; "), repair(v.path))
}

// selectIndexed is what Keelson read a table with before it had View. It finds each name's last row by an index.
const selectIndexed = `SELECT id, name, created, deleted, create_revision, prev_revision, lease, value FROM kine
	WHERE id > ? OR deleted = 0 AND id IN (SELECT MAX(id) FROM kine WHERE id <= ? GROUP BY name) ORDER BY id`

// Hidden returns the ids of the rows that Kept finds in an SQLite file and a reading by its indexes does not: those that older Keelsons have missed.
func (v *View) Hidden(ctx context.Context) (map[int64]bool, error) {
	hidden := map[int64]bool{}
	if v.dialect != SQLite {
		return hidden, nil
	}
	if err := v.Kept(ctx, func(c *Change) error { hidden[c.ID] = true; return nil }); err != nil {
		return nil, err
	}
	err := v.each(ctx, selectIndexed, func(c *Change) error { delete(hidden, c.ID); return nil }, v.state.Compact, v.state.Compact)
	if errors.Is(damaged(err, v.path), ErrDamaged) {
		return map[int64]bool{}, nil // the older Keelson failed as well, and so missed nothing
	}
	return hidden, err
}

// damaged adds ErrDamaged, and what to do, to what SQLite says of a file that it cannot read.
func damaged(err error, path string) error {
	var e sqlite3.Error
	if errors.Is(err, ErrDamaged) || !errors.As(err, &e) || e.Code != sqlite3.ErrCorrupt && e.Code != sqlite3.ErrNotADB {
		return err
	}
	return fmt.Errorf("%w: %w%s", ErrDamaged, err, repair(path))
}

// repair says what to do about a damaged file.
func repair(path string) string {
	text := ". If this is about an index, copy the file with its -wal and run sqlite3 COPY REINDEX. Otherwise take a backup, or what sqlite3 COPY .recover | sqlite3 NEW can save"
	if info, err := os.Stat(path + "-wal"); err == nil && info.Size() > 0 {
		text = fmt.Sprintf(". If the file was restored, %s-wal does not belong to it: copy the file without it%s", path, text)
	}
	return text
}

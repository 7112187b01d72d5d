package kinetable

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strings"

	sqlite3 "github.com/mattn/go-sqlite3" // also registers the driver sqlite3
)

// ErrDamaged means that the table or its file is damaged.
var ErrDamaged = errors.New("the database is damaged")

// Check returns ErrDamaged for damage that a normal read would not notice. In SQLite, Check scans the whole file and compares each
// index with its table. That needs PRAGMA integrity_check; quick_check skips the comparison. For other databases Check does nothing,
// because their integrity checks are not safe to run on a live database server.
func (v *View) Check(ctx context.Context) error {
	if v.dialect != SQLite {
		return nil
	}
	// Raise the cache to 128 MiB. The check looks up each row in each index. With the default cache of 2 MB, it would read most pages
	// many times.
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
	return fmt.Errorf("%w: SQLite finds: %s%s", ErrDamaged, strings.ReplaceAll(found, "\n", "; "), repairAdvice(v.path))
}

// selectIndexed is the query with which older Keelson versions copied the table. It finds each key's last row by an index.
const selectIndexed = `SELECT id, name, created, deleted, create_revision, prev_revision, lease, value FROM kine
	WHERE id > ? OR deleted = 0 AND id IN (SELECT MAX(id) FROM kine WHERE id <= ? GROUP BY name) ORDER BY id`

// Hidden returns the ids of the rows that are missing from SQLite's indexes, but that View.Kept finds by scanning the table.
// Older Keelson versions did not copy these rows.
func (v *View) Hidden(ctx context.Context) (map[int64]bool, error) {
	hidden := map[int64]bool{}
	if v.dialect != SQLite {
		return hidden, nil
	}
	if err := v.Kept(ctx, func(c *Change) error { hidden[c.ID] = true; return nil }); err != nil {
		return nil, err
	}
	err := v.each(ctx, selectIndexed, func(c *Change) error { delete(hidden, c.ID); return nil }, v.state.Compact, v.state.Compact)
	if errors.Is(wrapDamage(err, v.path), ErrDamaged) {
		// This query would also have failed in older Keelson versions, so they cannot have made an incomplete copy.
		return map[int64]bool{}, nil
	}
	return hidden, err
}

// wrapDamage adds ErrDamaged and repair advice to SQLite's corruption errors.
func wrapDamage(err error, path string) error {
	var e sqlite3.Error
	if errors.Is(err, ErrDamaged) || !errors.As(err, &e) || !isDamage(e) {
		return err
	}
	return fmt.Errorf("%w: %w%s", ErrDamaged, err, repairAdvice(path))
}

func isDamage(e sqlite3.Error) bool {
	// A wrong format number in the file's header has no error code of its own.
	return e.Code == sqlite3.ErrCorrupt || e.Code == sqlite3.ErrNotADB || e.Error() == "unsupported file format"
}

func repairAdvice(path string) string {
	text := ". If this is about an index, copy the file with its -wal and run sqlite3 COPY REINDEX. Otherwise take a backup, or what sqlite3 COPY .recover | sqlite3 NEW can save"
	if info, err := os.Stat(path + "-wal"); err == nil && info.Size() > 0 {
		text = fmt.Sprintf(". If the file was restored, %s-wal does not belong to it: copy the file without it%s", path, text)
	}
	return text
}

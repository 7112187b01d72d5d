package kinetable

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"

	sqlite3 "github.com/mattn/go-sqlite3" // also registers the driver sqlite3
)

// View is a consistent snapshot of the table. It is valid only inside the callback of DB.View.
//
// View.Kept and View.Backward read the rows in different ways, so a caller can compare the results to detect a missed row.
// View.Kept scans the table itself, because an index may lack rows after a crash or a collation update. View.Kept also compares key
// names byte by byte in Go, because the database's collation may treat two different names as equal.
type View struct {
	tx      *sql.Tx
	dialect Dialect
	path    string // the database file; set only for SQLite
	state   State
	sealed  bool
	cuts    map[int64]cut // by revision
	// table is the FROM clause. narrow may limit it to some rows.
	table string
}

// adapt makes a query fit a sealed table. In the query, the letters "name" must stand only for the column.
func (v *View) adapt(query string) string {
	if v.sealed {
		return strings.ReplaceAll(query, "name", sealedName)
	}
	return query
}

// statements holds the SQL fragments of a dialect. Each dialect has its own way to disable indexes.
type statements struct {
	// table is the FROM clause.
	table string
	// forward runs before the table is read in ascending id order. backward runs before it is read in descending order.
	forward, backward []string
	// invalid is a condition that matches rows which kine would never write.
	invalid string
}

var dialects = map[Dialect]statements{
	SQLite: {
		table: "kine NOT INDEXED",
		// Check the types, because SQLite allows any type in any column. Accept an integer in the column "name": older tables declare that
		// column as INTEGER, so a key that consists of digits is stored as a number.
		invalid: `typeof(name) NOT IN ('text', 'integer') OR name = '' OR typeof(created) NOT IN ('integer', 'null') OR typeof(deleted) NOT IN ('integer', 'null')
			OR typeof(create_revision) NOT IN ('integer', 'null') OR typeof(prev_revision) NOT IN ('integer', 'null') OR typeof(lease) NOT IN ('integer', 'null')`,
	},
	Postgres: {
		table: "kine", invalid: `COALESCE(name, '') = ''`,
		// Read forward by a table scan, and backward by an index scan. Override any defaults of the server, the database or the user.
		forward:  []string{disableTimeouts, "SET LOCAL enable_seqscan = on", "SET LOCAL enable_sort = on", "SET LOCAL enable_indexscan = off", "SET LOCAL enable_indexonlyscan = off", "SET LOCAL enable_bitmapscan = off"},
		backward: []string{"SET LOCAL enable_indexscan = on", "SET LOCAL enable_seqscan = off"},
	},
	// Use the primary key index. It cannot lack rows, because InnoDB stores the rows in that index.
	MySQL: {table: "kine FORCE INDEX (PRIMARY)", invalid: `COALESCE(name, '') = ''`},
}

const columns = "id, name, created, deleted, create_revision, prev_revision, lease, value"

// View calls fn with a snapshot of the table. kine may keep writing.
func (d *DB) View(ctx context.Context, fn func(*View) error) error {
	opts := &sql.TxOptions{ReadOnly: true, Isolation: sql.LevelRepeatableRead}
	if d.dialect == SQLite {
		opts = nil // every SQLite transaction sees a snapshot
	}
	tx, err := d.db.BeginTx(ctx, opts)
	if err != nil {
		return fmt.Errorf("kine: %w", wrapDamage(err, d.path))
	}
	defer func() { _ = tx.Rollback() }() // the transaction only reads
	v := &View{tx: tx, dialect: d.dialect, path: d.path, table: dialects[d.dialect].table}
	if err = v.begin(ctx); err == nil {
		err = fn(v)
	}
	if err != nil {
		return fmt.Errorf("kine: read: %w", wrapDamage(err, d.path))
	}
	return nil
}

// begin reads the current revision.
func (v *View) begin(ctx context.Context) (err error) {
	s := dialects[v.dialect]
	if err := exec(ctx, v.tx, s.forward...); err != nil {
		return err
	}
	if v.dialect != MySQL {
		if v.sealed, err = v.dialect.hasColumn(ctx, v.tx, "kine", sealedName); err != nil {
			return fmt.Errorf("%w: %w", errTable, err)
		}
	}
	if err := v.tx.QueryRowContext(ctx, `SELECT COALESCE(MAX(id), 0) FROM `+s.table).Scan(&v.state.Current); err != nil {
		return fmt.Errorf("%w: %w", errTable, err)
	}
	return nil
}

// State returns the table's revisions and its size. Before Survey it has only the current revision.
func (v *View) State() State { return v.state }

// Kept calls fn with the rows that survive compaction, in id order. A row is valid only during the call. The table may still hold
// compacted rows: kine deletes them in small steps, and older kine versions left some behind. As in etcd, a delete at the compact
// revision survives, because a watch may begin there. Survey must come first.
func (v *View) Kept(ctx context.Context, fn func(*Change) error) error {
	cut, err := v.cut(ctx)
	if err != nil {
		return err
	}
	return v.all(ctx, func(c *Change) error {
		if _, live := slices.BinarySearch(cut.ids, c.ID); !live && c.ID < v.state.Compact {
			return nil
		}
		return fn(c)
	})
}

func (v *View) all(ctx context.Context, fn func(*Change) error) error {
	return v.each(ctx, `SELECT `+columns+` FROM `+v.table+` ORDER BY id`, fn)
}

// Backward calls fn with the rows, newest first, including compacted ones. A row is valid only during the call. Backward uses an index
// in Postgres, and a reverse table scan elsewhere. View.Kept must not be called afterwards.
func (v *View) Backward(ctx context.Context, fn func(*Change) error) error {
	s := dialects[v.dialect]
	if err := exec(ctx, v.tx, s.backward...); err != nil {
		return err
	}
	return v.each(ctx, `SELECT `+columns+` FROM `+v.table+` ORDER BY id DESC`, fn)
}

func (v *View) each(ctx context.Context, query string, fn func(*Change) error, args ...any) (err error) {
	rows, err := v.tx.QueryContext(ctx, v.adapt(query), args...)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, rows.Close()) }()
	var c Change
	var created, deleted integer
	dest := []any{(*integer)(&c.ID), &c.Name, &created, &deleted, (*integer)(&c.CreateRevision), (*integer)(&c.PrevRevision), (*integer)(&c.Lease), (*sql.RawBytes)(&c.Value)}
	for rows.Next() {
		c.Value = nil // otherwise Scan may write into the driver's buffer
		if err := rows.Scan(dest...); err != nil {
			return err
		}
		c.Created = created != 0
		c.Deleted = deleted != 0
		if err := fn(&c); err != nil {
			return err
		}
	}
	return rows.Err()
}

// integer is a column in which NULL means 0. Unlike sql.NullInt64, it scans an int64 without using reflection.
type integer int64

// Scan implements sql.Scanner.
func (i *integer) Scan(value any) error {
	if n, ok := value.(int64); ok {
		*i = integer(n)
		return nil
	}
	var n sql.NullInt64
	err := n.Scan(value)
	*i = integer(n.Int64)
	return err
}

// The code below chooses the rows that a copy takes. A swollen table has gigabytes of history, so the choice reads no value, and needs memory
// only for the keys that exist at one time.

const (
	// minRetain is the number of revisions that kine's own compaction keeps by default.
	minRetain = 1000
	// No row has a time, so only its size shows that compaction has fallen behind. A history is swollen if it is larger than the live keys,
	// and larger than swollenBytes.
	swollenBytes = 32 << 20
	// An SQLite file is swollen beyond doubt if it has swollenFile bytes more than fileFactor times the rows that a compaction would leave.
	// A healthy file has each value twice, each name in five indexes, and some history.
	swollenFile, fileFactor = 256 << 20, 8
	// rowOverhead is about what a row takes in a copy, beside its name and its value.
	rowOverhead = 64
)

// cut is what a compaction at some revision leaves.
type cut struct {
	// ids are the rows up to that revision, in ascending order.
	ids []int64
	// bytes is the size of those rows, and of all later ones.
	bytes int64
}

// Selections of the rows of an SQLite file. They read only indexes, which are a small part of the file.
const (
	// indexesAgree compares two indexes, because a damaged one may lack rows.
	indexesAgree = `SELECT (SELECT count(*), sum(id % 1000003) FROM kine INDEXED BY kine_name_id_index)
		= (SELECT count(*), sum(id % 1000003) FROM kine INDEXED BY kine_id_deleted_index)`
	// survivors lists the ids that a compaction at ?1 would leave. Those from ?1 on come from the table itself.
	survivors = `SELECT json_group_array(id) FROM (SELECT id FROM kine NOT INDEXED WHERE id >= ?1 UNION ALL
		SELECT id FROM kine INDEXED BY kine_id_deleted_index WHERE COALESCE(deleted, 0) = 0
		AND id IN (SELECT MAX(id) FROM kine INDEXED BY kine_name_id_index WHERE id < ?1 GROUP BY name))`
)

// narrow limits the view of a swollen SQLite file to the rows that kine's own compaction would leave. Reading all of its gigabytes takes
// minutes. The view stays whole if the indexes are missing or damaged, so a scan of the table has the last word.
func (v *View) narrow(ctx context.Context) {
	ask := func(query string, result any, args ...any) bool {
		return v.tx.QueryRowContext(ctx, query, args...).Scan(result) == nil
	}
	var file, kept int64
	var ids string
	var agree bool
	from := v.state.Current - minRetain
	if !ask(`SELECT (page_count - freelist_count) * page_size FROM pragma_page_count, pragma_freelist_count, pragma_page_size`, &file) ||
		file < swollenFile || !ask(survivors, &ids, from) {
		return
	}
	table := `(SELECT * FROM kine NOT INDEXED WHERE id IN (SELECT j.value FROM json_each('` + ids + `') j))`
	size := fmt.Sprintf(`SELECT sum(length(name) + COALESCE(length(value), 0) + %d) FROM %s`, rowOverhead, table)
	if ask(size, &kept) && file > swollenFile+fileFactor*kept && ask(indexesAgree, &agree) && agree {
		v.table = table
		v.CompactTo(from)
	}
}

// Survey reads the names of the rows, and completes State. It fails if the table has a row that kine would never write.
// progress gets the id of each row. Optional.
func (v *View) Survey(ctx context.Context, progress func(id int64)) error {
	if v.dialect == SQLite && v.cuts == nil && !v.sealed {
		v.narrow(ctx)
	}
	type row struct{ id, bytes int64 }
	live, state := map[string]row{}, &v.state
	var id, before, total, liveBytes int64
	// cutUpTo notes the cuts that lie between the previous row and a revision.
	cutUpTo := func(next int64) {
		for _, at := range []int64{state.Compact, state.Current - minRetain, state.Current} {
			if before <= at && at < next {
				c := cut{bytes: liveBytes - total}
				for _, r := range live {
					c.ids = append(c.ids, r.id)
				}
				slices.Sort(c.ids)
				v.cuts[at] = c
			}
		}
	}
	v.cuts, state.Rows = map[int64]cut{}, 0
	const invalid, deleted = -2, -1
	var name sql.RawBytes
	var size, compact integer
	s := dialects[v.dialect]
	query := fmt.Sprintf(`SELECT id, name, CASE WHEN %s THEN %d WHEN deleted <> 0 THEN %d ELSE length(value) END,
		CASE WHEN name = '%s' THEN prev_revision END FROM %s ORDER BY id`, s.invalid, invalid, deleted, CompactName, v.table)
	err := forRows(ctx, v.tx, v.adapt(query), []any{(*integer)(&id), &name, &size, &compact}, func() error {
		switch {
		case size == invalid:
			return fmt.Errorf("%w: the row with the id %d has no name, or a value of a type that kine does not write: in a copy of the database, correct or delete the row", ErrDamaged, id)
		case id <= before && state.Rows > 0:
			return fmt.Errorf("%w: two rows have the id %d: in a copy of the database, delete the wrong one and rebuild the primary key", ErrDamaged, id)
		}
		state.Compact = max(state.Compact, int64(compact))
		cutUpTo(id)
		r := row{id, int64(len(name)) + int64(size) + rowOverhead}
		before, total, liveBytes = id, total+r.bytes, liveBytes-live[string(name)].bytes
		if size == deleted {
			delete(live, string(name))
		} else {
			live[string(name)] = r
			liveBytes += r.bytes
		}
		if state.Rows++; progress != nil {
			progress(id)
		}
		return nil
	})
	cutUpTo(max(state.Current, state.Compact) + 1)
	for at, c := range v.cuts {
		v.cuts[at] = cut{c.ids, c.bytes + total}
	}
	state.LiveBytes = liveBytes
	return err
}

// CompactTo makes the view treat the table as compacted up to a revision, unless it is compacted further. The table does not change.
func (v *View) CompactTo(revision int64) {
	v.state.Compact = max(v.state.Compact, min(revision, v.state.Current))
}

// Shorten leaves behind what kine's own compaction should have removed. It leaves all history behind if the rows would still have more
// than limit bytes. It returns a sentence about what is left, or "". Survey must come first.
func (v *View) Shorten(ctx context.Context, limit int64) (string, error) {
	s := v.state
	whole, err := v.cut(ctx)
	if err != nil {
		return "", err
	}
	if whole.bytes > min(limit, s.LiveBytes+max(s.LiveBytes, swollenBytes)) {
		v.CompactTo(s.Current - minRetain)
	}
	why := fmt.Sprint("kine's own compaction keeps ", minRetain, " revisions")
	if v.cuts[v.state.Compact].bytes > limit {
		v.CompactTo(s.Current)
		why = "there is no room for it"
	}
	if whole.bytes == v.cuts[v.state.Compact].bytes && v.table == dialects[v.dialect].table {
		v.state = s
		return "", nil
	}
	return fmt.Sprintf("kine's history before revision %d is left behind, because %s. All current keys are copied", v.state.Compact, why), nil
}

// cut returns the cut at the compact revision. Survey notes the likely ones, and any other takes a second survey.
func (v *View) cut(ctx context.Context) (c cut, err error) {
	if _, ok := v.cuts[v.state.Compact]; !ok {
		err = v.Survey(ctx, nil)
	}
	return v.cuts[v.state.Compact], err
}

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

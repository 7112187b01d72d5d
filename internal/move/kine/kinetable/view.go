package kinetable

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"slices"
	"strings"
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

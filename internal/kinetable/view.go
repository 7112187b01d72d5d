package kinetable

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"maps"
	"slices"
)

// View is the table as of one moment. It is valid until the function that got it from DB.View returns.
//
// Kept and Backward read the same rows in two ways, so that a caller can compare them: a row that one way misses shows in the other.
// Kept reads the table itself and never an index, and compares names byte by byte in Go: an index may lack rows after a crash or an update of the
// system's collations, and the database's collation may take two names for one.
type View struct {
	tx      *sql.Tx
	dialect Dialect
	path    string // of an SQLite file
	state   State
}

// statements are what a database is asked. Each has a way of its own to keep the planner from an index.
type statements struct {
	// table and reverse are the table's name in a query that reads it forward, and in one that reads it backward.
	table, reverse string
	// forward and backward are run before such queries.
	forward, backward []string
	// odd is true of a row that is none of kine's.
	odd string
	// id is the placeholder of a revision.
	id string
}

var dialects = map[Dialect]statements{
	SQLite: {
		table: "kine NOT INDEXED", reverse: "kine NOT INDEXED", id: "?",
		// SQLite keeps any type in any column. Older tables have an INTEGER column for names, in which a name of digits is a number.
		odd: `typeof(name) NOT IN ('text', 'integer') OR name = '' OR typeof(created) NOT IN ('integer', 'null') OR typeof(deleted) NOT IN ('integer', 'null')
			OR typeof(create_revision) NOT IN ('integer', 'null') OR typeof(prev_revision) NOT IN ('integer', 'null') OR typeof(lease) NOT IN ('integer', 'null')`,
	},
	Postgres: {
		table: "kine", reverse: "kine", id: "$1", odd: `COALESCE(name, '') = ''`,
		// The settings are for the planner, whatever the server, the database or the user have set.
		forward:  []string{unhurried, "SET LOCAL enable_seqscan = on", "SET LOCAL enable_sort = on", "SET LOCAL enable_indexscan = off", "SET LOCAL enable_indexonlyscan = off", "SET LOCAL enable_bitmapscan = off"},
		backward: []string{"SET LOCAL enable_indexscan = on", "SET LOCAL enable_seqscan = off"},
	},
	// InnoDB keeps the table in its primary key.
	MySQL: {table: "kine FORCE INDEX (PRIMARY)", reverse: "kine FORCE INDEX (PRIMARY)", id: "?", odd: `COALESCE(name, '') = ''`},
}

const columns = "id, name, created, deleted, create_revision, prev_revision, lease, value"

// View calls fn with the table as of now. kine may go on meanwhile.
func (d *DB) View(ctx context.Context, fn func(*View) error) error {
	opts := &sql.TxOptions{ReadOnly: true, Isolation: sql.LevelRepeatableRead}
	if d.dialect == SQLite {
		opts = nil // every transaction of SQLite sees one moment
	}
	tx, err := d.db.BeginTx(ctx, opts)
	if err != nil {
		return fmt.Errorf("kine: %w", damaged(err, d.path))
	}
	defer func() { _ = tx.Rollback() }() // it has written nothing
	v := &View{tx: tx, dialect: d.dialect, path: d.path}
	if err = v.begin(ctx); err == nil {
		err = fn(v)
	}
	if err != nil {
		return fmt.Errorf("kine: read: %w", damaged(err, d.path))
	}
	return nil
}

// begin reads the state, and refuses rows that kine does not write.
func (v *View) begin(ctx context.Context) error {
	s := dialects[v.dialect]
	if err := exec(ctx, v.tx, s.forward...); err != nil {
		return err
	}
	var odd sql.NullInt64
	query := `SELECT COALESCE(MAX(id), 0), COUNT(*), COALESCE(MAX(CASE WHEN name = 'compact_rev_key' THEN prev_revision END), 0), MIN(CASE WHEN ` + s.odd + ` THEN id END) FROM ` + s.table
	if err := v.tx.QueryRowContext(ctx, query).Scan(&v.state.Current, &v.state.Rows, &v.state.Compact, &odd); err != nil {
		return fmt.Errorf("%w: %w", errTable, err)
	}
	if odd.Valid {
		return fmt.Errorf("%w: the row with the id %d has no name, or a value of a type that kine does not write: in a copy of the database, correct or delete the row", ErrDamaged, odd.Int64)
	}
	return nil
}

// State returns what the table says of the whole.
func (v *View) State() State { return v.state }

// Kept calls fn with the rows that the compaction keeps, in the order of their ids. A row is valid during the call.
// kine frees rows in small steps, and its older versions left some behind.
func (v *View) Kept(ctx context.Context, fn func(*Change) error) error {
	last, err := v.last(ctx)
	if err != nil {
		return err
	}
	return v.all(ctx, func(c *Change) error {
		if c.ID <= v.state.Compact {
			at, ok := slices.BinarySearch(last, c.ID)
			if last = last[at:]; !ok || c.Deleted {
				return nil
			}
		}
		return fn(c)
	})
}

// last returns the ids of each name's last row up to the compact revision, in ascending order.
func (v *View) last(ctx context.Context) (_ []int64, err error) {
	if v.state.Compact == 0 {
		return nil, nil
	}
	s := dialects[v.dialect]
	rows, err := v.tx.QueryContext(ctx, `SELECT id, name FROM `+s.table+` WHERE id <= `+s.id, v.state.Compact)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, rows.Close()) }()
	last := map[string]int64{}
	for rows.Next() {
		var id int64
		var name sql.RawBytes
		if err := rows.Scan(&id, &name); err != nil {
			return nil, err
		}
		last[string(name)] = max(last[string(name)], id)
	}
	return slices.Sorted(maps.Values(last)), rows.Err()
}

func (v *View) all(ctx context.Context, fn func(*Change) error) error {
	before := int64(-1)
	return v.each(ctx, `SELECT `+columns+` FROM `+dialects[v.dialect].table+` ORDER BY id`, func(c *Change) error {
		if c.ID <= before {
			return twice(c.ID)
		}
		before = c.ID
		return fn(c)
	})
}

// Backward calls fn with every row, also those that a compaction has freed, the newest first. A row is valid during the call.
// In Postgres it reads by an index, and elsewhere the table in the other direction. Nothing can be read by Kept after it.
func (v *View) Backward(ctx context.Context, fn func(*Change) error) error {
	s := dialects[v.dialect]
	if err := exec(ctx, v.tx, s.backward...); err != nil {
		return err
	}
	return v.each(ctx, `SELECT `+columns+` FROM `+s.reverse+` ORDER BY id DESC`, fn)
}

func twice(id int64) error {
	return fmt.Errorf("%w: two rows have the id %d: in a copy of the database, delete the wrong one and rebuild the primary key", ErrDamaged, id)
}

func (v *View) each(ctx context.Context, query string, fn func(*Change) error, args ...any) (err error) {
	rows, err := v.tx.QueryContext(ctx, query, args...)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, rows.Close()) }()
	var c Change
	var created, deleted integer
	dest := []any{(*integer)(&c.ID), &c.Name, &created, &deleted, (*integer)(&c.CreateRevision), (*integer)(&c.PrevRevision), (*integer)(&c.Lease), (*sql.RawBytes)(&c.Value)}
	for rows.Next() {
		c.Value = nil // or Scan may write into the driver's buffer
		if err := rows.Scan(dest...); err != nil {
			return err
		}
		c.Created, c.Deleted = created != 0, deleted != 0
		if err := fn(&c); err != nil {
			return err
		}
	}
	return rows.Err()
}

// integer is a column in which NULL means 0. It avoids the reflection of sql.NullInt64.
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

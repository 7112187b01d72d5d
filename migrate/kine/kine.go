// Package kine reads and fills the table in which kine keeps its keys: in SQLite, Postgres, MySQL and MariaDB.
//
// Package internal/move/kine/kinetable does the work, and describes the table. This package adds MySQL's driver. The two packages are separate
// because an embedded server does not need that driver.
package kine

import (
	"context"

	"github.com/keelson-io/keelson/internal/move/kine/kinetable"
)

// Dialect is a database that kine can use.
type Dialect int

// The dialects. MySQL includes MariaDB.
const (
	SQLite   = Dialect(kinetable.SQLite)
	Postgres = Dialect(kinetable.Postgres)
	MySQL    = Dialect(kinetable.MySQL)
)

// Change is a row of the table, without old_value.
type Change kinetable.Change

// Key reports whether the row changes a client's key. It returns false for kine's internal rows.
func (c *Change) Key() bool { return (*kinetable.Change)(c).Key() }

// State holds a table's compact revision, current revision and number of rows.
type State kinetable.State

// DB is a database with kine's table.
type DB struct{ db *kinetable.DB }

// Close closes the database.
func (d *DB) Close() error { return d.db.Close() }

// All calls fn with every row of a consistent snapshot, in id order. A row is valid only during the call.
func (d *DB) All(ctx context.Context, fn func(*Change) error) error { return d.db.All(ctx, adapt(fn)) }

// View calls fn with a consistent snapshot of the table. kine may keep writing.
func (d *DB) View(ctx context.Context, fn func(*View) error) error {
	return d.db.View(ctx, func(v *kinetable.View) error { return fn(&View{v}) })
}

// View is a consistent snapshot of the table.
type View struct{ *kinetable.View }

// State returns the state of the table.
func (v *View) State() State { return State(v.View.State()) }

// Kept calls fn with the rows that survive compaction, in id order.
func (v *View) Kept(ctx context.Context, fn func(*Change) error) error {
	return v.View.Kept(ctx, adapt(fn))
}

// Backward calls fn with every row, the newest first. Kept must not be called after Backward.
func (v *View) Backward(ctx context.Context, fn func(*Change) error) error {
	return v.View.Backward(ctx, adapt(fn))
}

func adapt(fn func(*Change) error) func(*kinetable.Change) error {
	return func(c *kinetable.Change) error { return fn((*Change)(c)) }
}

// CompactName is the name of the row whose prev_revision is the compact revision.
const CompactName = kinetable.CompactName

var (
	// ErrExists means that there is a table already.
	ErrExists = kinetable.ErrExists
	// ErrDamaged means that the table or its file is damaged.
	ErrDamaged = kinetable.ErrDamaged
)

// GapName returns the name of the row that fills an unused id.
func GapName(id int64) string { return kinetable.GapName(id) }

// Open opens a database for reading. source is a path for SQLite, a URL for Postgres, and a DSN for MySQL.
func Open(ctx context.Context, dialect Dialect, source string) (*DB, error) {
	source, err := complete(dialect, source)
	if err != nil {
		return nil, err
	}
	db, err := kinetable.Open(ctx, kinetable.Dialect(dialect), source)
	if err != nil {
		return nil, err
	}
	return &DB{db}, nil
}

// Vacant returns nil if Fill may create a table, and ErrExists if the table already exists.
func Vacant(ctx context.Context, dialect Dialect, source string) error {
	source, err := complete(dialect, source)
	if err != nil {
		return err
	}
	return kinetable.Vacant(ctx, kinetable.Dialect(dialect), source)
}

// Fill creates the table and inserts the callback's rows, which must come in id order. An error or a crash leaves no table.
func Fill(ctx context.Context, dialect Dialect, source string, fill func(add func(*Change) error) error) error {
	source, err := complete(dialect, source)
	if err != nil {
		return err
	}
	return kinetable.Fill(ctx, kinetable.Dialect(dialect), source, func(add func(*kinetable.Change) error) error {
		return fill(func(c *Change) error { return add((*kinetable.Change)(c)) })
	})
}

func complete(dialect Dialect, source string) (string, error) {
	if dialect == MySQL {
		return mysqlDSN(source)
	}
	return source, nil
}

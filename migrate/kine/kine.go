// Package kine reads and fills the table in which kine keeps its keys: in SQLite, Postgres, MySQL and MariaDB.
//
// Package internal/kinetable does the work, and describes the table. This package adds MySQL's driver, which an embedded server does not need.
package kine

import (
	"context"

	"github.com/keelson-io/keelson/internal/kinetable"
)

type (
	// Dialect is a database that kine can use.
	Dialect = kinetable.Dialect
	// Change is a row of the table, without old_value.
	Change = kinetable.Change
	// State has the revisions of a table, and its number of rows.
	State = kinetable.State
	// DB is a database with kine's table.
	DB = kinetable.DB
	// View is the table at one moment.
	View = kinetable.View
)

// The dialects. MySQL includes MariaDB.
const (
	SQLite   = kinetable.SQLite
	Postgres = kinetable.Postgres
	MySQL    = kinetable.MySQL
)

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
	return kinetable.Open(ctx, dialect, source)
}

// Vacant returns nil if Fill may create a table, and ErrExists if there is one.
func Vacant(ctx context.Context, dialect Dialect, source string) error {
	source, err := complete(dialect, source)
	if err != nil {
		return err
	}
	return kinetable.Vacant(ctx, dialect, source)
}

// Fill creates the table from the changes that fill adds, in the order of their ids. After an error or a kill there is no table.
func Fill(ctx context.Context, dialect Dialect, source string, fill func(add func(*Change) error) error) error {
	source, err := complete(dialect, source)
	if err != nil {
		return err
	}
	return kinetable.Fill(ctx, dialect, source, fill)
}

func complete(dialect Dialect, source string) (string, error) {
	if dialect == MySQL {
		return mysqlDSN(source)
	}
	return source, nil
}

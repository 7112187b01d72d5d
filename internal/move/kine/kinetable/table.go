package kinetable

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"strings"

	"github.com/keelson-io/keelson/internal/node/datastore/pgclient"
)

// Dialect identifies a kind of SQL database that kine supports.
type Dialect int

const (
	SQLite Dialect = iota + 1
	Postgres
	MySQL // and MariaDB
)

// Change is a row of the table, without old_value.
type Change struct {
	ID               int64
	Name             string
	Created, Deleted bool
	CreateRevision   int64 // usually 0 if Created is true
	PrevRevision     int64 // the id of the key's previous change, or 0
	Lease            int64 // TTL in seconds
	Value            []byte
}

// CompactName is the name of the row whose prev_revision is the compact revision.
const CompactName = "compact_rev_key"

// GapName returns the name of the row that fills an unused id.
func GapName(id int64) string { return fmt.Sprintf("gap-%d", id) }

// Key reports whether the row changes a client's key. It returns false for kine's internal rows.
func (c *Change) Key() bool {
	return c.Name != CompactName && !(c.Deleted && !c.Created && c.PrevRevision == 0 && c.Name == GapName(c.ID))
}

// State holds a table's revisions and its number of rows.
type State struct {
	// Compact is the compact revision, or 0.
	Compact int64
	// Current is the current revision: the greatest id.
	Current int64
	// Rows is the number of rows in the table, including the compacted rows that View.Kept skips.
	Rows int64
	// LiveBytes is about the size of the current keys in a copy.
	LiveBytes int64
}

var errTable = errors.New("there is no table kine, or it cannot be read")

// ErrExists means that the table already exists.
var ErrExists = errors.New("the table kine exists already")

// DB is a database for kine's table. The table need not exist yet.
type DB struct {
	db      *sql.DB
	dialect Dialect
	path    string // the database file; set only for SQLite
}

// Open opens a database for reading. source is a path for SQLite, a URL for Postgres, and a DSN for MySQL. URLs and DSNs have
// kine's syntax.
func Open(ctx context.Context, dialect Dialect, source string) (*DB, error) {
	if dialect != SQLite {
		return open(ctx, dialect, source)
	}
	d, err := open(ctx, dialect, sqliteURI(source, "mode=ro&_busy_timeout=30000&_query_only=true"))
	if err != nil {
		return nil, wrapDamage(err, source)
	}
	d.path = source
	return d, nil
}

// Try opens an SQLite file with kine's DSN, and verifies it if it is a kept one. Like kine, it creates the table if that is missing.
func Try(ctx context.Context, dsn string) (*sql.DB, error) {
	d, err := open(ctx, SQLite, dsn)
	if err != nil {
		return nil, err
	}
	m, err := d.Marks(ctx)
	switch {
	case err != nil:
	case m.ID == 0:
		err = exec(ctx, d.db, createIfMissing(SQLite))
	case m.Off == NotOff && !m.Written:
		_, err = d.ReadKept(ctx, func(*KeptKey) error { return nil })
	}
	if err != nil {
		return nil, errors.Join(err, d.Close())
	}
	return d.db, nil
}

// sqliteURI builds a file: URI, and escapes the special characters in path.
func sqliteURI(path, params string) string {
	return "file:" + strings.NewReplacer("%", "%25", "?", "%3f", "#", "%23").Replace(path) + "?" + params
}

func open(ctx context.Context, dialect Dialect, source string) (*DB, error) {
	var db *sql.DB
	var err error
	switch dialect {
	case Postgres:
		config, err := postgresConfig(source)
		if err != nil {
			return nil, err
		}
		d, err := connect(ctx, source, pgclient.Validating(config, pgclient.PinIfPrimary))
		if err != nil {
			return nil, fmt.Errorf("kine: open the database: %w", err)
		}
		return d, nil
	case MySQL:
		db, err = sql.Open("mysql", source) // the MySQL driver is imported by package migrate
	default:
		db, err = sql.Open("sqlite3", source)
	}
	if err == nil {
		if err = db.PingContext(ctx); err != nil {
			err = errors.Join(err, db.Close())
		}
	}
	if err != nil {
		return nil, fmt.Errorf("kine: open the database: %w", err)
	}
	return &DB{db: db, dialect: dialect}, nil
}

// Close closes the database.
func (d *DB) Close() error { return d.db.Close() }

// All calls fn with every row of a consistent snapshot, in id order. A row is valid only during the call.
func (d *DB) All(ctx context.Context, fn func(*Change) error) error {
	return d.View(ctx, func(v *View) error { return v.all(ctx, fn) })
}

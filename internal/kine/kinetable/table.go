// Package kinetable reads and fills the table in which kine keeps its keys. The database may be SQLite, Postgres, MySQL or MariaDB.
// The package knows kine's SQL (github.com/k3s-io/kine, pkg/drivers), and converts kine's rows into etcd's.
//
// The table has a row for each change of a key, and the row's id is the revision of that change:
//
//	id  name  created  deleted  create_revision  prev_revision  lease  value  old_value
//
// The column "lease" is a TTL in seconds, not a lease ID. Two kinds of rows change no key. The row named compact_rev_key stores the
// compact revision in prev_revision. A row named gap-N is a placeholder for id N, which the database allocated but did not use.
//
// A read sees a consistent snapshot, so kine may keep running. Reads in ascending id order scan the table itself, because a damaged
// index may lack rows. Fill creates a table completely or not at all.
package kinetable

import (
	"cmp"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"net/url"
	"strings"
	"time"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/keelson-io/keelson/drivers/postgres/pgclient"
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

// DefaultDatabase is the database that kine uses if none is named.
const DefaultDatabase = "kubernetes"

// ErrURL means that the database URL is invalid. ErrURL replaces the parser's error, which may show a password.
var ErrURL = errors.New("kine: the database's URL must be postgres://user@host:port/database?parameter=value (it is not shown, because it may have a password); special characters in it must be escaped with %")

// PostgresURL normalizes the URL as kine does. It lowercases the database name, or uses DefaultDatabase if the URL has none.
func PostgresURL(source string) (string, error) {
	u, err := url.Parse(source)
	if err != nil {
		return "", ErrURL
	}
	if u.Path = strings.ToLower(u.Path); strings.Trim(u.Path, "/") == "" {
		u.Path = "/" + DefaultDatabase
	}
	source = u.String()
	if _, _, err := pgclient.Parse(source); err != nil {
		if errors.As(err, new(*pgclient.ParamError)) {
			return "", fmt.Errorf("kine: %w", err)
		}
		if file, ok := errors.AsType[*fs.PathError](err); ok {
			return "", fmt.Errorf("kine: a file that the URL of the database names: %w", file)
		}
		return "", ErrURL
	}
	return source, nil
}

// defaultConnectTimeout holds unless the URL has connect_timeout.
const defaultConnectTimeout = 30 * time.Second

func postgresConfig(source string) (*pgconn.Config, error) {
	source, err := PostgresURL(source)
	if err != nil {
		return nil, err
	}
	config, _, err := pgclient.Parse(source)
	if err != nil {
		return nil, ErrURL
	}
	config.ConnectTimeout = cmp.Or(config.ConnectTimeout, defaultConnectTimeout)
	return config, nil
}

// takeoverLock is the first key of TryLock's advisory lock. The second key is a hash of the schema name.
const takeoverLock = 0x6b696e65

// disableTimeouts turns off the timeouts that would end a long transaction. It skips timeouts that an older Postgres lacks.
const disableTimeouts = `SELECT set_config(name, '0', true) FROM pg_settings
	WHERE name IN ('statement_timeout', 'lock_timeout', 'idle_in_transaction_session_timeout', 'transaction_timeout')`

// TryLock takes the takeover lock of a Postgres database, and returns the unlock function. That function is nil if another process
// holds the lock. The lock stays held after ctx ends. The lock belongs to a transaction, and so works through a connection pooler.
func (d *DB) TryLock(ctx context.Context) (unlock func(), err error) {
	held, release := context.WithCancel(context.WithoutCancel(ctx))
	defer context.AfterFunc(ctx, release)()
	tx, err := d.db.BeginTx(held, nil)
	if err != nil {
		release()
		return nil, err
	}
	unlock = func() {
		_ = tx.Rollback()
		release()
	}
	var got bool
	if err = exec(ctx, tx, disableTimeouts, `SET LOCAL tcp_keepalives_idle = 10`, `SET LOCAL tcp_keepalives_interval = 2`); err == nil {
		err = tx.QueryRowContext(ctx, `SELECT pg_try_advisory_xact_lock($1, hashtext(COALESCE(current_schema(), '')))`, takeoverLock).Scan(&got)
	}
	if !got {
		unlock()
		return nil, err
	}
	return unlock, nil
}

// Connect opens a Postgres database, so that the caller can read kine's table and block writes to it. config must come from source.
// Connect refuses a standby, which may lack kine's last writes or the block.
func Connect(ctx context.Context, source string, config *pgconn.Config) (*DB, error) {
	return connect(ctx, source, pgclient.Validating(config, pgclient.RequirePrimary))
}

func connect(ctx context.Context, source string, config *pgconn.Config) (*DB, error) {
	db, err := pgclient.OpenDB(source, config)
	if err != nil {
		return nil, err
	}
	db.SetMaxIdleConns(0) // idle_session_timeout or a pooler would end an idle connection during a long copy
	// Connect without a ping, because pgx reports a failed ping as "bad connection", without the reason.
	conn, err := db.Conn(ctx)
	if err == nil {
		err = conn.Close()
	}
	if err != nil {
		return nil, errors.Join(err, db.Close())
	}
	return &DB{db: db, dialect: Postgres}, nil
}

// CreateDatabase creates the database that config names, as kine does at its first start.
func CreateDatabase(ctx context.Context, source string, config *pgconn.Config) error {
	name := config.Database
	config = config.Copy()
	config.Database = "postgres"
	db, err := pgclient.OpenDB(source, config)
	if err != nil {
		return err
	}
	defer db.Close()
	return exec(ctx, db, `CREATE DATABASE `+pgclient.Quote(name))
}

// NoDatabase reports whether an error says that the Postgres database does not exist.
func NoDatabase(err error) bool {
	e, ok := errors.AsType[*pgconn.PgError](err)
	return ok && e.Code == "3D000"
}

// IsUnavailable reports whether an error says that Postgres does not listen, or is still starting.
func IsUnavailable(err error) bool {
	if e, ok := errors.AsType[*pgconn.PgError](err); ok {
		return e.Code == "57P03"
	}
	dial, ok := errors.AsType[*net.OpError](err)
	return ok && dial.Op == "dial" || errors.As(err, new(*net.DNSError))
}

package kinetable

import (
	"context"
	"errors"
	"net"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/keelson-io/keelson/internal/node/datastore/pgclient"
)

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

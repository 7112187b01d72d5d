package pgclient

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"reflect"
	"strings"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/stdlib"
)

// A pooler may send any read to a standby, whose response is stale but looks normal. A check of the connection proves nothing about
// its later statements. So all SQL passes through this file, which does two things:
//
//   - It asks the pooler for the primary. Pgpool-II obeys that.
//   - On a pinned connection, it makes each read prove that it runs on the primary. On a standby the read fails with SQLSTATE 25006
//     (read_only_sql_transaction), as a write would.

const (
	// routeHint must be the first bytes of a statement.
	routeHint = "/*NO LOAD BALANCE*/"
	// proof is true on a primary, where it assigns no transaction ID. Postgres evaluates it once, also if the statement finds no row.
	proof = "(SELECT CASE WHEN pg_catalog.pg_is_in_recovery() THEN pg_catalog.txid_current() END) IS NULL"

	codeReadOnlyTransaction = "25006"
	// pinnedKey is a key in PgConn.CustomData.
	pinnedKey = "keelson.pinned"
)

// Pin makes all later reads of a connection prove that they run on a primary.
func Pin(c *pgconn.PgConn) { c.CustomData()[pinnedKey] = true }

func pinned(c *pgconn.PgConn) bool { return c.CustomData()[pinnedKey] != nil }

// ErrStandby is the error of RequirePrimary.
var ErrStandby = errors.New("the database server is a standby: name the primary, or several hosts with target_session_attrs=read-write")

// RequirePrimary pins a new connection, or returns ErrStandby. A look-alike of Postgres that cannot run the proof stays unpinned.
func RequirePrimary(ctx context.Context, c *pgconn.PgConn) error {
	// Poolers balance only single reads, so this transaction reaches the primary if there is one.
	err := c.Exec(ctx, Route("BEGIN; SELECT 1 WHERE "+proof+"; COMMIT")).Close()
	refusal, refused := errors.AsType[*pgconn.PgError](err)
	switch {
	case err == nil:
		Pin(c)
		return nil
	case !refused || c.IsClosed():
		return err
	}
	if err := c.Exec(ctx, Route("ROLLBACK")).Close(); err != nil || refusal.Code != codeReadOnlyTransaction {
		return err
	}
	return ErrStandby
}

// PinIfPrimary is like RequirePrimary, but accepts a standby. It is for tools that only read, and whose user may have named a standby.
func PinIfPrimary(ctx context.Context, c *pgconn.PgConn) error {
	if err := RequirePrimary(ctx, c); !errors.Is(err, ErrStandby) {
		return err
	}
	return nil
}

// RequireWritable is pgconn's check for target_session_attrs=read-write, with a query that a pooler sends to the primary.
func RequireWritable(ctx context.Context, c *pgconn.PgConn) error {
	results, err := c.Exec(ctx, Route("SELECT 1; SHOW transaction_read_only")).ReadAll()
	if err == nil && (len(results) != 2 || len(results[1].Rows) != 1 || string(results[1].Rows[0][0]) == "on") {
		return pgconn.ErrReadOnlyConnection
	}
	return err
}

// routeValidation replaces pgconn's check for target_session_attrs=read-write, which a pooler may pass to a standby.
func routeValidation(config *pgconn.Config) {
	if validatesWith(config, pgconn.ValidateConnectTargetSessionAttrsReadWrite) {
		config.ValidateConnect = RequireWritable
	}
}

// validatesWith finds out the value of target_session_attrs. pgconn keeps only the function of this parameter, which may also come
// from the environment or a service file.
func validatesWith(config *pgconn.Config, check pgconn.ValidateConnectFunc) bool {
	return reflect.ValueOf(config.ValidateConnect).Pointer() == reflect.ValueOf(check).Pointer()
}

// SeeksWritable reports whether config leaves it to the client to find the primary: by several hosts, or by
// target_session_attrs=read-write. config must come from Parse.
func SeeksWritable(config *pgconn.Config) bool {
	return len(byHost(attempts(config))) > 1 || validatesWith(config, RequireWritable)
}

// Route returns the text to send for SQL that writes, or whose result is discarded.
func Route(sql string) string { return routeHint + sql }

// Statement returns the text to send for a single statement. A read must begin with SELECT. Postgres plans it as before, and keeps the
// order of its rows.
func Statement(c *pgconn.PgConn, sql string) string {
	if !pinned(c) || !strings.HasPrefix(sql, "SELECT") || strings.HasSuffix(sql, "FOR UPDATE") {
		return Route(sql)
	}
	return routeHint + "SELECT * FROM (" + sql + ") proved WHERE " + proof
}

// Script is like Statement, for a message of the simple protocol. That may have several statements, which all run on one server. A
// script that reads must begin with SELECT or BEGIN. The proof adds a result without columns, which is never the last one.
func Script(c *pgconn.PgConn, sql string) string {
	const prove = "SELECT WHERE " + proof + ";"
	switch begin, rest, several := strings.Cut(sql, ";"); {
	case !pinned(c):
	case strings.HasPrefix(sql, "SELECT"):
		sql = prove + sql
	case strings.HasPrefix(sql, "BEGIN") && several:
		sql = begin + ";" + prove + rest
	}
	return Route(sql)
}

// OpenDB returns a sql.DB that works through a connection pooler, provided that the caller prepares statements only in a transaction.
// Its statements go to the primary. If config pins the connections, its queries also prove that.
func OpenDB(source string, config *pgconn.Config) (*sql.DB, error) {
	c, err := PoolConfig(source, config)
	if err != nil {
		return nil, err
	}
	// The default mode keeps named statements in the session, which a pooler shares. The modes without a description send bytes as hex.
	c.ConnConfig.DefaultQueryExecMode = pgx.QueryExecModeCacheDescribe
	return sql.OpenDB(routedConnector{stdlib.GetConnector(*c.ConnConfig)}), nil
}

type routedConnector struct{ driver.Connector }

func (r routedConnector) Connect(ctx context.Context) (driver.Conn, error) {
	c, err := r.Connector.Connect(ctx)
	if err != nil {
		return nil, err
	}
	return routedConn{c.(*stdlib.Conn)}, nil
}

// routedConn applies the rule above to each statement. Prepared statements are left as they are, so they must write.
type routedConn struct{ *stdlib.Conn }

func (c routedConn) ExecContext(ctx context.Context, query string, args []driver.NamedValue) (driver.Result, error) {
	return c.Conn.ExecContext(ctx, Route(query), args)
}

func (c routedConn) QueryContext(ctx context.Context, query string, args []driver.NamedValue) (driver.Rows, error) {
	return c.Conn.QueryContext(ctx, Statement(c.Conn.Conn().PgConn(), query), args)
}

// Validating returns a copy of config that also calls check for each host that it tries.
func Validating(config *pgconn.Config, check pgconn.ValidateConnectFunc) *pgconn.Config {
	config = config.Copy()
	first := config.ValidateConnect
	config.ValidateConnect = func(ctx context.Context, c *pgconn.PgConn) error {
		if first != nil {
			if err := first(ctx, c); err != nil {
				return err
			}
		}
		return check(ctx, c)
	}
	return config
}

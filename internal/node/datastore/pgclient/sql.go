package pgclient

import (
	"context"
	"database/sql"
	"database/sql/driver"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/stdlib"
)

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

// routedConn applies primary.go to each statement. Prepared statements are left as they are, so they must write.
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

package postgres

import (
	"context"
	"fmt"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/keelson-io/keelson/internal/base/units"
	"github.com/keelson-io/keelson/internal/node/datastore/pgclient"
)

// newPool returns an empty pool. It calls config for each new connection. The map holds the URL's parameters, such as
// pool_max_conn_lifetime.
//
// The pool pings a connection that was idle for more than a second. It drops one that is released while busy or in a transaction.
// The driver sends its statements through pgconn, so pgx neither prepares nor repeats any of them.
func newPool(o Options, params map[string]string, config func() *pgconn.Config) (*pgxpool.Pool, error) {
	c, err := pgclient.PoolConfig(o.URL, config())
	if err != nil {
		return nil, err
	}
	c.MaxConns = int32(o.Connections - 1) // the listening connection is outside the pool
	c.MaxConnLifetime, c.MaxConnLifetimeJitter = o.Lifetime, 0
	c.MaxConnIdleTime, c.HealthCheckPeriod = o.IdleTime, min(time.Minute, o.IdleTime)
	c.MinConns, c.MinIdleConns, c.PingTimeout = 0, 0, o.Answer
	for name, d := range map[string]*time.Duration{
		"pool_max_conn_lifetime": &c.MaxConnLifetime, "pool_max_conn_lifetime_jitter": &c.MaxConnLifetimeJitter,
		"pool_health_check_period": &c.HealthCheckPeriod,
	} {
		if text, ok := params[name]; ok {
			if *d, err = units.ParseDuration(text); err != nil {
				return nil, fmt.Errorf("%s in the database's URL must be a duration, such as 30m", name)
			}
		}
	}
	if c.MaxConnLifetime > 0 {
		c.MaxConnLifetime = max(c.MaxConnLifetime, time.Second) // Acquire fails if new connections expire before their first use
	}
	c.MaxConnLifetimeJitter = max(c.MaxConnLifetimeJitter, 0)
	c.HealthCheckPeriod = max(c.HealthCheckPeriod, time.Second)
	c.BeforeConnect = func(_ context.Context, cc *pgx.ConnConfig) error {
		cc.Config = *config()
		// Behind a pooler, any connection may get notifications. Without a handler, pgx would keep them all.
		cc.OnNotification = func(*pgconn.PgConn, *pgconn.Notification) {}
		return nil
	}
	c.BeforeClose = func(conn *pgx.Conn) { closeWithin(conn.PgConn(), o.Answer) }
	return pgxpool.NewWithConfig(context.Background(), c)
}

// closeWithin closes a connection, and waits at most d for a silent database. pgxpool alone would keep the connection's place for 15 s.
func closeWithin(c *pgconn.PgConn, d time.Duration) {
	ctx, cancel := context.WithTimeout(context.Background(), d)
	defer cancel()
	_ = c.Close(ctx)
	select {
	case <-c.CleanupDone():
	case <-ctx.Done():
		_ = c.Conn().Close()
	}
}

// trimUntilClosed applies Options.IdleConnections, for which pgxpool has no setting. It returns when the log is closed.
func (l *Log) trimUntilClosed() {
	for tick := time.Tick(l.pool.Config().HealthCheckPeriod); ; {
		select {
		case <-l.closed:
			return
		case <-tick:
			trim(l.pool, l.opts)
		}
	}
}

// trim closes the idle connections that exceed Options.IdleConnections. It does not touch the others: a release would restart their
// idle time, and so postpone their ping.
func trim(p *pgxpool.Pool, o Options) {
	ctx, cancel := context.WithTimeout(context.Background(), o.Answer)
	defer cancel()
	for int(p.Stat().IdleConns()) > max(o.IdleConnections, 0) {
		c, err := p.Acquire(ctx)
		if err != nil {
			return
		}
		_ = c.Conn().Close(ctx)
		c.Release()
	}
}

package postgres

import (
	"context"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/pg"
)

func TestPoolLimits(t *testing.T) {
	slow.Test(t)
	s := pg.Run(t, pg.Options{})
	for name, c := range map[string]struct {
		opts   Options
		params string
		stay   int32
	}{
		"defaults":            {stay: 3},
		"parameters of pgx":   {params: "&pool_max_conns=1&pool_min_conns=x&statement_cache_capacity=0&default_query_exec_mode=exec", stay: 3},
		"no lifetime":         {params: "&pool_max_conn_lifetime=0&pool_health_check_period=0", stay: 3},
		"idle connections":    {opts: Options{IdleConnections: 1}, stay: 1},
		"idle time":           {opts: Options{IdleTime: time.Nanosecond}},
		"lifetime":            {opts: Options{Lifetime: time.Nanosecond}, params: "&pool_health_check_period=1s"},
		"lifetime in the URL": {params: "&pool_max_conn_lifetime=1ns&pool_max_conn_lifetime_jitter=-1h&pool_health_check_period=1s"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			c.opts.URL = s.URL("postgres") + c.params
			opts := c.opts.withDefaults()
			config, params, err := opts.parse()
			if err != nil {
				t.Fatal(err)
			}
			p, err := newPool(opts, params, config.Copy)
			if err != nil {
				t.Fatal(err)
			}
			t.Cleanup(p.Close)
			var taken [4]*pgxpool.Conn
			for i := range taken {
				if taken[i], err = p.Acquire(t.Context()); err != nil {
					t.Fatal(err)
				}
				t.Cleanup(taken[i].Release)
			}
			if err := run(t.Context(), taken[0].Conn().PgConn(), "BEGIN"); err != nil { // the pool must drop this connection
				t.Fatal(err)
			}
			for _, conn := range taken {
				conn.Release()
			}
			await.Until(t, "the expected number of connections", func() bool {
				trim(p, opts)
				stat := p.Stat()
				return stat.TotalConns() == c.stay && stat.IdleConns() == c.stay
			})
		})
	}
}

// A caller's deadline that passes during the pool's ping does not cost the connection.
func TestDeadlineDuringPing(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	proxy, err := pg.StartProxy(sharedServer(t))
	if err != nil {
		t.Fatal(err)
	}
	defer proxy.Close()
	o := place(t)
	o.URL = proxy.URL("postgres")
	l, err := Open(t.Context(), o)
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	before := l.pool.Stat()
	time.Sleep(1100 * time.Millisecond) // the pool pings only after an idle second
	proxy.Delay(300 * time.Millisecond)
	ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
	defer cancel()
	if c, err := l.acquire(ctx, laneQuick); err == nil {
		c.Release()
	}
	await.Until(t, "the end of the ping", func() bool { return l.pool.Stat().AcquiredConns() == 0 })
	after := l.pool.Stat()
	if after.TotalConns() != before.TotalConns() || after.NewConnsCount() != before.NewConnsCount() {
		t.Errorf("the pool has %d of %d connections left, want %d of %d", after.TotalConns(), after.NewConnsCount(), before.TotalConns(), before.NewConnsCount())
	}
}

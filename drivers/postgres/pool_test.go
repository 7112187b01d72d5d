package postgres

import (
	"testing"
	"time"

	"github.com/keelson-io/keelson/test/pg"
)

func TestPoolLimits(t *testing.T) {
	s := pg.Run(t, pg.Options{})
	for name, c := range map[string]struct {
		opts   Options
		params string
		stay   int32
	}{
		"defaults":            {stay: 3},
		"parameters of pgx":   {params: "&pool_max_conns=1&statement_cache_capacity=0&default_query_exec_mode=exec", stay: 3},
		"idle connections":    {opts: Options{IdleConnections: 1}, stay: 1},
		"idle time":           {opts: Options{IdleTime: time.Nanosecond}},
		"lifetime":            {opts: Options{Lifetime: time.Nanosecond}},
		"lifetime in the URL": {params: "&pool_max_conn_lifetime=1ns"},
	} {
		c.opts.URL = s.URL("postgres") + c.params
		config, params, err := c.opts.parse()
		if err != nil {
			t.Fatal(err)
		}
		p, err := newPool(c.opts.withDefaults(), params, config.Copy)
		if err != nil {
			t.Fatal(err)
		}
		var taken [4]*pooled
		for i := range taken {
			if taken[i], err = p.get(t.Context()); err != nil {
				t.Fatalf("%s: %v", name, err)
			}
		}
		if err := run(t.Context(), taken[0].pg, "BEGIN"); err != nil { // the pool must drop this connection
			t.Fatal(err)
		}
		for _, conn := range taken {
			conn.Release()
			conn.Release()
		}
		p.sweep()
		if got := p.Stat().IdleResources(); got != c.stay {
			t.Errorf("%s: %d connections stay, want %d", name, got, c.stay)
		}
		p.Close()
	}
}

package postgres

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/test/kit/pg"
)

// hostileSettings are the worst defaults that a role, a database or postgresql.conf can set. The timeouts are long enough for
// a busy machine. TestSettings checks that the driver overrides those defaults that matter.
const hostileSettings = `client_min_messages = error
synchronous_commit = off
default_transaction_isolation = serializable
default_transaction_deferrable = on
statement_timeout = '10s'
lock_timeout = '1s'
idle_in_transaction_session_timeout = '1h'
idle_session_timeout = '2s'
tcp_keepalives_idle = 3600
tcp_keepalives_interval = 3600
tcp_keepalives_count = 100
search_path = hostile, pg_catalog
row_security = on
bytea_output = escape
standard_conforming_strings = off
escape_string_warning = on
client_encoding = LATIN1
DateStyle = 'German, DMY'
IntervalStyle = sql_standard
TimeZone = 'Asia/Kathmandu'
transform_null_equals = on
array_nulls = off
plan_cache_mode = force_custom_plan
commit_delay = 1000
commit_siblings = 0`

// hostileDatabase creates a database that has hostileSettings as its defaults. It also disables all planner methods there, and creates
// functions with the same names as built-in ones.
func hostileDatabase(t *testing.T, s *pg.Server, name string) {
	t.Helper()
	if err := s.CreateDatabase(t.Context(), name); err != nil {
		t.Fatal(err)
	}
	sql := `CREATE SCHEMA hostile;
CREATE AGGREGATE hostile.max(bigint) (SFUNC = int8smaller, STYPE = bigint);
CREATE FUNCTION hostile.octet_length(bytea) RETURNS integer LANGUAGE sql AS 'SELECT 1 / 0';
CREATE FUNCTION hostile.set_config(text, text, boolean) RETURNS text LANGUAGE sql AS 'SELECT NULL::text';
CREATE FUNCTION hostile.clock_timestamp() RETURNS timestamptz LANGUAGE sql AS 'SELECT NULL::timestamptz';
`
	for line := range strings.Lines(hostileSettings) {
		setting, value, _ := strings.Cut(strings.TrimSpace(line), " = ")
		sql += fmt.Sprintf("ALTER DATABASE %s SET %s = %s;\n", name, setting, value)
	}
	plans, err := s.Query(t.Context(), "SELECT string_agg(format('ALTER DATABASE "+name+" SET %s = off', name), ';') FROM pg_settings WHERE name LIKE 'enable\\_%'")
	if err == nil {
		_, err = s.QueryIn(t.Context(), name, sql+plans)
	}
	if err != nil {
		t.Fatal(err)
	}
}

// Every kind of transaction overrides the defaults that matter. No setting leaks into a shared session.
func TestSettings(t *testing.T) {
	s := pg.Run(t, pg.Options{})
	hostileDatabase(t, s, "hostile")
	b, err := pg.StartBouncer(t.Context(), s, pg.BouncerOptions{})
	if err != nil {
		t.Fatal(err)
	}
	defer b.Close()
	plan, err := s.QueryIn(t.Context(), "hostile", "SET jit = on; EXPLAIN (FORMAT JSON) "+tuneSQL)
	if err != nil || !strings.Contains(plan, `"Plan"`) || strings.Contains(plan, `"JIT"`) {
		t.Fatalf("the statement that turns jit off must not be compiled itself: %v\n%s", err, plan)
	}
	wanted := map[string]string{
		"client_min_messages": "warning", "synchronous_commit": "on", "statement_timeout": "0", "search_path": "pg_catalog", "plan_cache_mode": "auto",
		"enable_indexscan": "on", "enable_indexonlyscan": "on", "enable_nestloop": "on", "jit": "off", "row_security": "off",
		"tcp_keepalives_count": "3", "tcp_user_timeout": "10000",
	}
	if version, err := s.Query(t.Context(), "SHOW server_version_num"); err != nil || version >= "170000" {
		wanted["transaction_timeout"] = "0"
	}
	for name, url := range map[string]string{"direct": s.URL("hostile"), "pooled": b.URL("hostile")} {
		l := open(t, Options{URL: url, Name: name})
		for setting, value := range wanted {
			ask := "SELECT current_setting('" + setting + "')"
			check := func(what, got string) {
				t.Helper()
				if got != value {
					t.Errorf("%s, %s: %s is %q", name, what, setting, got)
				}
			}
			text := func(c *pgconn.PgConn, what string, statements ...statement) error {
				_, err := pipeline(t.Context(), c, statements, func(_ int, row [][]byte) error { check(what, string(row[0])); return nil })
				return err
			}
			err := l.exchange(t.Context(), func(ctx context.Context, c *pgconn.PgConn) error {
				row, err := queryRow(ctx, c, ask)
				if err == nil {
					check("one", row[0])
				}
				left, lerr := c.Exec(ctx, "SELECT setting = reset_val OR '"+name+"' = 'direct' FROM pg_settings WHERE name = '"+setting+"'").ReadAll()
				if lerr == nil && string(left[0].Rows[0][0]) != "t" {
					t.Errorf("%s: %s leaked from an earlier transaction", name, setting)
				}
				return errors.Join(err, lerr, text(c, "read", statement{sql: ask}), text(c, "write", statement{sql: beginSQL}, statement{sql: ask}, statement{sql: commitSQL}))
			})
			f, ferr := l.snapshot(t.Context(), laneLoads)
			if ferr == nil {
				ferr = f.exchange(t.Context(), func(_ context.Context, c *pgconn.PgConn) error { return text(c, "snapshot", statement{sql: ask}) })
				f.close()
			}
			if err := errors.Join(err, ferr); err != nil {
				t.Fatal(err)
			}
		}
		for i := range 20 {
			after := put(t, l, byte(i+1))
			if err := l.Append(t.Context(), drivers.End{}, batch(77)); !errors.Is(err, drivers.ErrConflict) {
				t.Fatalf("%s: a stale append: got %v, want ErrConflict", name, err)
			}
			if got := end(t, l); got != after {
				t.Fatalf("%s: the log ends at %v, want %v", name, got, after)
			}
		}
		if _, err := l.Announce(t.Context(), drivers.Server{ID: 1}); err != nil {
			t.Error(err)
		}
		if servers, err := l.Announce(t.Context(), drivers.Server{ID: 2}); err != nil || len(servers) != 2 {
			t.Errorf("%s: Announce returned %d servers, error %v, want 2 servers", name, len(servers), err)
		}
		if err := errors.Join(l.Scrub(t.Context(), []int64{1, 2}), l.Defragment(t.Context()), l.Check(t.Context(), func(f string) { t.Error(f) })); err != nil {
			t.Errorf("%s: %v", name, err)
		}
	}
}

// The driver sets tcp_user_timeout only if Postgres runs on Linux. On other systems Postgres would log a complaint.
func TestSettingsOutsideLinux(t *testing.T) {
	sql := strings.ReplaceAll(tuneSQL, "pg_catalog.version()", "'PostgreSQL 18.1 on aarch64-apple-darwin24.6.0, compiled by Apple clang, 64-bit'")
	got, err := sharedServer(t).Query(t.Context(), "BEGIN; "+sql+"; SELECT 'timeout ' || current_setting('tcp_user_timeout') || ', keepalives ' || current_setting('tcp_keepalives_count'); COMMIT")
	if err != nil || !strings.Contains(got, "timeout 0, keepalives ") {
		t.Errorf("got settings %q, error %v, want tcp_user_timeout 0", got, err)
	}
}

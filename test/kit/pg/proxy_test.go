package pg

import (
	"context"
	"errors"
	"net"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
)

func startProxy(t *testing.T, target Target) *Proxy {
	t.Helper()
	p, err := StartProxy(target)
	assert.OK(t, err)
	t.Cleanup(func() { assert.OK(t, p.Close()) })
	return p
}

func queryThrough(ctx context.Context, s *Server, p *Proxy, sql string) (string, error) {
	return s.queryURL(ctx, p.URL("postgres"), sql)
}

func TestProxyForwards(t *testing.T) {
	t.Parallel()
	s := Run(t, Options{})
	p := startProxy(t, s)
	const big = "SELECT length(string_agg(x::text, '')) FROM (SELECT repeat('x', 1000) AS x FROM generate_series(1, 5000)) AS y"
	if got, err := queryThrough(t.Context(), s, p, big); err != nil || got != "5000000" {
		t.Errorf("query returned %q, %v; want 5000000", got, err)
	}
	got, err := queryThrough(t.Context(), s, p, "SELECT repeat('x', 1000) FROM generate_series(1, 20000)")
	if err != nil || len(got) != 20000*1001-1 {
		t.Errorf("query returned %d bytes, error %v; want 20000 rows of 1000 bytes", len(got), err)
	}
	other := Run(t, Options{})
	query(t, other, "CREATE TABLE here ()")
	p.Redirect(other)
	if got, err := queryThrough(t.Context(), s, p, "SELECT count(*) FROM here"); err != nil || got != "0" {
		t.Errorf("query after Redirect returned %q, %v; want 0", got, err)
	}
}

func TestProxyRefusesAndCuts(t *testing.T) {
	t.Parallel()
	s := Run(t, Options{})
	p := startProxy(t, s)
	failed := make(chan error, 1)
	go func() {
		_, err := queryThrough(t.Context(), s, p, "SELECT pg_sleep(60)")
		failed <- err
	}()
	sleepers := "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'"
	assert.OK(t, s.Await(t.Context(), sleepers, "1"))
	forked, err := p.listener.File() // a copy of the listening socket, as a process has between fork and exec
	assert.OK(t, err)
	defer forked.Close()
	p.Refuse()
	if _, err := net.Dial("tcp", p.Address()); !errors.Is(err, syscall.ECONNREFUSED) {
		t.Errorf("dial after Refuse: %v, want ECONNREFUSED", err)
	}
	if got := query(t, s, sleepers); got != "1" {
		t.Errorf("%s sleeping queries, want 1", got)
	}
	p.Cut()
	if err := <-failed; err == nil { // pg_sleep limits this wait
		t.Error("a query outlived its connection")
	}
	assert.OK(t, p.Heal())
	if _, err := queryThrough(t.Context(), s, p, "SELECT 1"); err != nil {
		t.Error(err)
	}
	assert.OK(t, p.Close())
	if _, err := queryThrough(t.Context(), s, p, "SELECT 1"); err == nil {
		t.Error("a closed proxy answers")
	}
}

func TestProxyBlackHole(t *testing.T) {
	t.Parallel()
	s := Run(t, Options{})
	p := startProxy(t, s)
	p.BlackHole()
	ctx, cancel := context.WithTimeout(t.Context(), shortTimeout)
	defer cancel()
	if _, err := queryThrough(ctx, s, p, "SELECT 1"); !errors.Is(err, context.DeadlineExceeded) {
		t.Errorf("query during BlackHole: %v, want DeadlineExceeded", err)
	}
	assert.OK(t, p.Heal())

	// The answer to a query in flight arrives after the fault ends.
	const sleeping = "FROM pg_stat_activity WHERE wait_event = 'PgSleep'"
	answered := make(chan error, 1)
	sleepThenFail := func(ctx context.Context) {
		go func() {
			_, err := queryThrough(ctx, s, p, "SELECT pg_sleep(600)")
			answered <- err
		}()
		assert.OK(t, s.Await(t.Context(), "SELECT count(*) "+sleeping, "1"))
		p.BlackHole()
	}
	sleepThenFail(t.Context())
	query(t, s, "SELECT pg_cancel_backend(pid) "+sleeping)
	assert.OK(t, s.Await(t.Context(), "SELECT count(*) "+sleeping, "0"))
	select {
	case err := <-answered:
		t.Fatalf("an answer through a black hole: %v", err)
	case <-time.After(shortTimeout):
	}
	assert.OK(t, p.Heal())
	if err := <-answered; err == nil || !strings.Contains(err.Error(), "canceling statement") {
		t.Errorf("query after Heal: %v, want the server's answer", err)
	}
	openConnections := func() int {
		p.mu.Lock()
		defer p.mu.Unlock()
		return len(p.conns)
	}
	await.Until(t, "the end of that connection", func() bool { return openConnections() == 0 })

	// While BlackHole is in effect, the server must not notice that a client has disconnected.
	ctx, cancel = context.WithCancel(t.Context())
	sleepThenFail(ctx)
	cancel()
	if err := <-answered; !errors.Is(err, context.Canceled) {
		t.Errorf("query during BlackHole: %v, want Canceled", err)
	}
	time.Sleep(shortTimeout / 5)
	if open := openConnections(); open != 1 {
		t.Errorf("%d connections are open, want 1", open)
	}
}

func TestProxyDelay(t *testing.T) {
	t.Parallel()
	s := Run(t, Options{})
	p := startProxy(t, s)
	p.Delay(50 * time.Millisecond)
	began := time.Now()
	if _, err := queryThrough(t.Context(), s, p, "SELECT 1 FROM generate_series(1, 1000)"); err != nil {
		t.Fatal(err)
	}
	// Expect four round trips: the greeting, two for the password, and the query. The delay must not apply per row.
	if took := time.Since(began); took < 400*time.Millisecond || took > 20*time.Second {
		t.Errorf("the query took %v, want between 400ms and 20s", took)
	}
}

func TestProxyCutAt(t *testing.T) {
	t.Parallel()
	s := Run(t, Options{})
	p := startProxy(t, s)
	query(t, s, "CREATE TABLE t (n int PRIMARY KEY)")
	for i, c := range []struct {
		pattern string
		when    Moment
		sql     string
		rows    string
	}{
		{"COMMIT", BeforeRequest, "BEGIN; INSERT INTO t VALUES (1); commit; INSERT INTO t VALUES (2);", ""},
		{"COMMIT", BeforeAnswer, "BEGIN; INSERT INTO t VALUES (3); commit; INSERT INTO t VALUES (4);", "3"},
		{"VALUES (6)", BeforeRequest, "INSERT INTO t VALUES (5); INSERT INTO t VALUES (6);", "3\n5"},
		{"VALUES (8)", BeforeAnswer, "INSERT INTO t VALUES (7); INSERT INTO t VALUES (8); INSERT INTO t VALUES (9);", "3\n5\n7\n8"},
	} {
		fired := p.CutAt(c.pattern, c.when)
		if got, err := queryThrough(t.Context(), s, p, c.sql); err == nil {
			t.Errorf("%d: %q, want a broken connection", i, got)
		}
		<-fired
		if got := query(t, s, "SELECT n FROM t ORDER BY n"); got != c.rows {
			t.Errorf("%d: rows %q, want %q", i, got, c.rows)
		}
	}
	if got, err := queryThrough(t.Context(), s, p, "BEGIN; SELECT 1; COMMIT"); err != nil || got != "1" {
		t.Errorf("query after the cut returned %q, %v; want 1", got, err)
	}
	fired := p.CutAt("COMMIT", BeforeRequest)
	assert.OK(t, p.Heal())
	if _, err := queryThrough(t.Context(), s, p, "BEGIN; COMMIT"); err != nil {
		t.Error(err)
	}
	select {
	case <-fired:
		t.Error("fired after Heal")
	default:
	}
}

// TestProxyCutAtPrepared uses pgbench to prepare a statement once and execute it many times.
func TestProxyCutAtPrepared(t *testing.T) {
	t.Parallel()
	s := Run(t, Options{})
	p := startProxy(t, s)
	query(t, s, "CREATE TABLE t (n serial)")
	if _, err := os.Stat(filepath.Join(s.workspace.bin, "pgbench")); err != nil {
		t.Fatalf("pgbench comes with the server programs of PostgreSQL: %v", err)
	}
	script := filepath.Join(s.dir, "script")
	assert.OK(t, s.workspace.writeFile(script, []byte("SELECT 1;\nINSERT INTO t VALUES (DEFAULT);\n")))
	bench := func(when Moment) {
		t.Helper()
		fired := p.CutAt("insert into t", when)
		cmd := s.workspace.command(s.dir, "pgbench", "-n", "-M", "prepared", "-t", "10", "-f", script, p.URL("postgres"))
		if _, err := run(t.Context(), cmd); err == nil {
			t.Error("pgbench did not see its connection break")
		}
		<-fired
	}
	bench(BeforeRequest)
	if got := query(t, s, "SELECT count(*) FROM t"); got != "0" {
		t.Errorf("%s rows after a cut before the request, want 0", got)
	}
	bench(BeforeAnswer)
	if got := query(t, s, "SELECT count(*) FROM t"); got != "1" {
		t.Errorf("%s rows after a cut before the answer, want 1", got)
	}
}

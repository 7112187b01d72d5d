package pg

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/child"
)

// shortTimeout is long enough for a working server to answer. It is also short enough that a test can wait for it to expire.
const shortTimeout = 500 * time.Millisecond

func TestPause(t *testing.T) {
	t.Parallel()
	s := Run(t, Options{})
	assert.OK(t, s.Pause())
	ctx, cancel := context.WithTimeout(t.Context(), shortTimeout)
	defer cancel()
	if _, err := s.Query(ctx, "SELECT 1"); !errors.Is(err, context.DeadlineExceeded) {
		t.Errorf("query on a paused server: %v, want DeadlineExceeded", err)
	}
	assert.OK(t, s.Resume())
	query(t, s, "SELECT 1")
	assert.OK(t, s.Pause())
	assert.OK(t, s.Stop(t.Context()))
	assert.OK(t, s.Restart(t.Context()))
	assert.OK(t, s.Pause())
	assert.OK(t, s.Kill())
	if err := s.Pause(); !errors.Is(err, child.ErrExited) {
		t.Errorf("pause of a server that is gone: %v", err)
	}
	assert.OK(t, s.Restart(t.Context()))
	query(t, s, "SELECT 1")
}

func TestTerminateBackends(t *testing.T) {
	t.Parallel()
	s := Run(t, Options{})
	failed := make(chan error, 1)
	go func() {
		_, err := s.Query(t.Context(), "SELECT pg_sleep(60)")
		failed <- err
	}()
	assert.OK(t, s.Await(t.Context(), "SELECT count(*) FROM pg_stat_activity WHERE query LIKE '%sleep(60)' AND wait_event = 'PgSleep'", "1"))
	if n, err := s.TerminateBackends(t.Context()); n < 1 || err != nil { // the backend of the last poll may still exist
		t.Errorf("TerminateBackends = %d, %v; want at least 1, and no error", n, err)
	}
	if err := <-failed; err == nil || !strings.Contains(err.Error(), "terminating connection") {
		t.Errorf("the sleeping query returned %v, want a terminated connection", err)
	}
}

func TestStandby(t *testing.T) {
	t.Parallel()
	primary := Run(t, Options{TLS: true})
	query(t, primary, "CREATE TABLE t (n int)")
	standby, err := primary.Standby(t.Context())
	assert.OK(t, err)
	t.Cleanup(func() { assert.OK(t, standby.Close()) })
	assert.OK(t, primary.Set(t.Context(), "synchronous_standby_names", "FIRST 1 ("+standby.Name()+")"))
	assert.OK(t, primary.Await(t.Context(), "SELECT sync_state FROM pg_stat_replication", "sync"))
	query(t, primary, "SET synchronous_commit = remote_apply; INSERT INTO t VALUES (1)")
	if got := query(t, standby, "SELECT n FROM t"); got != "1" {
		t.Errorf("the standby has the rows %q, want 1", got)
	}

	assert.OK(t, standby.Pause())
	ctx, cancel := context.WithTimeout(t.Context(), shortTimeout)
	defer cancel()
	if _, err := primary.Query(ctx, "INSERT INTO t VALUES (2)"); !errors.Is(err, context.DeadlineExceeded) {
		t.Errorf("a commit without the synchronous standby: %v", err)
	}
	assert.OK(t, standby.Resume())

	if _, err := standby.Query(t.Context(), "INSERT INTO t VALUES (3)"); err == nil {
		t.Error("a standby takes writes")
	}
	assert.OK(t, primary.Kill())
	assert.OK(t, standby.Promote(t.Context()))
	query(t, standby, "INSERT INTO t VALUES (3)")
	if got := query(t, standby, "SELECT count(*) FROM t WHERE n IN (1, 3)"); got != "2" {
		t.Errorf("the new primary has %q rows, want 2", got)
	}
	if _, err := standby.queryURL(t.Context(), standby.TLSURL("postgres"), "SELECT 1"); err != nil {
		t.Errorf("TLS with the new primary: %v", err)
	}
}

func TestTLS(t *testing.T) {
	t.Parallel()
	s := Run(t, Options{TLS: true})
	const who = "SELECT current_user, ssl, client_dn FROM pg_stat_ssl WHERE pid = pg_backend_pid()"
	for _, c := range []struct{ url, want string }{
		{s.URL("postgres"), "postgres|f|"},
		{s.TLSPasswordURL("postgres"), "postgres|t|"},
		{s.TLSURL("postgres"), TLSUser + "|t|/CN=" + TLSUser},
	} {
		if got, err := s.queryURL(t.Context(), c.url, who); err != nil || got != c.want {
			t.Errorf("%s: %q, %v, want %q", c.url, got, err, c.want)
		}
	}
	for _, url := range []string{
		strings.Replace(s.TLSURL("postgres"), "sslcert=", "sslcert=no", 1),
		strings.Replace(s.TLSURL("postgres"), "sslmode=verify-full", "sslmode=disable", 1),
		strings.Replace(s.TLSURL("postgres"), "//"+TLSUser, "//postgres", 1), // this user needs a password
	} {
		if got, err := s.queryURL(t.Context(), url, who); err == nil {
			t.Errorf("%s: %q, want an error", url, got)
		}
	}
}

func TestBouncer(t *testing.T) {
	t.Parallel()
	s := Run(t, Options{})
	Database(t, s, "pooled")
	b, err := StartBouncer(t.Context(), s, BouncerOptions{PoolSize: 1})
	assert.OK(t, err)
	t.Cleanup(func() { assert.OK(t, b.Close()) })
	var pids []string
	for range 2 { // both clients must get the same server connection
		got, err := s.queryURL(t.Context(), b.URL("pooled"), "SELECT pg_backend_pid(), current_database()")
		if err != nil {
			t.Fatal(err, b.LogTail())
		}
		pids = append(pids, got)
	}
	if pids[0] != pids[1] || !strings.HasSuffix(pids[0], "|pooled") {
		t.Errorf("not pooled: %q", pids)
	}
	assert.OK(t, s.Kill())
	ctx, cancel := context.WithTimeout(t.Context(), shortTimeout)
	defer cancel()
	if _, err := s.queryURL(ctx, b.URL("pooled"), "SELECT 1"); err == nil {
		t.Error("pgbouncer answers without its server")
	}
	assert.OK(t, s.Restart(t.Context()))
	// Retry, because pgbouncer reconnects only after server_login_retry.
	await.Success(t, "an answer after a restart of the server", func(ctx context.Context) error {
		if got, err := s.queryURL(ctx, b.URL("pooled"), "SELECT 1"); err != nil || got != "1" {
			return fmt.Errorf("%q, %v; %s", got, err, b.LogTail())
		}
		return nil
	})
	_, err = StartBouncer(t.Context(), s, BouncerOptions{PoolMode: "nonsense"})
	if err == nil || !strings.Contains(err.Error(), "nonsense") {
		t.Errorf("an unknown pool mode: %v", err)
	}
}

// TestHelperLeaves is not a test. It is the process that TestNothingOutlivesAKilledProcess kills.
func TestHelperLeaves(t *testing.T) {
	if os.Getenv("KEELSON_PG_HELPER") == "" {
		return
	}
	running, paused := Run(t, Options{}), Run(t, Options{})
	if _, err := StartBouncer(t.Context(), running, BouncerOptions{}); err != nil {
		t.Fatal(err)
	}
	assert.OK(t, paused.Pause())
	_, _ = os.Stderr.WriteString(running.DataDir() + "\n" + paused.DataDir() + "\nstarted\n")
	_, _ = running.Query(t.Context(), "SELECT pg_sleep(600)")
}

func TestNothingOutlivesAKilledProcess(t *testing.T) {
	t.Parallel()
	cmd := exec.Command(os.Args[0], "-test.run=^TestHelperLeaves$")
	cmd.Env = append(os.Environ(), "KEELSON_PG_HELPER=1")
	helper := child.Run(t, cmd)
	ctx, cancel := context.WithTimeout(t.Context(), await.Limit)
	defer cancel()
	assert.OK(t, helper.AwaitLog(ctx, "\nstarted\n"))
	dirs := strings.Split(helper.Output(), "\n")[:2]
	for _, dir := range dirs {
		if len(workingIn(dir)) < 2 {
			t.Errorf("no server works in %s", dir)
		}
	}
	helper.Kill()
	base := filepath.Dir(filepath.Dir(dirs[0]))
	await.Success(t, "the cleanup", func(context.Context) error {
		left := len(workingIn(dirs[0])) + len(workingIn(dirs[1]))
		if _, err := os.Stat(base); left > 0 || !errors.Is(err, os.ErrNotExist) {
			return fmt.Errorf("%d processes are left, want 0; stat of the directory: %v, want ErrNotExist", left, err)
		}
		return nil
	})
}

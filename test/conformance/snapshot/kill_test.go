package snapshot

import (
	"bytes"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/keelson-io/keelson/internal/etcdfile"
	"github.com/keelson-io/keelson/internal/testing/testseed"
	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/test/kit/launch"
	"github.com/keelson-io/keelson/test/kit/pg"
)

// kills is the number of restores that are killed on each kind of datastore.
const kills = 20

// largeSnapshot writes a snapshot of a few megabytes.
func largeSnapshot(t *testing.T) (path string) {
	t.Helper()
	rng := rand.New(rand.NewPCG(7, 7))
	return write(t, &etcdfile.Meta{Compact: -1, Version: etcdfile.StorageVersion}, func(add func(etcdfile.Row)) {
		value := make([]byte, 300)
		for i := range int64(15_000) {
			for b := range value {
				value[b] = byte(rng.Uint32())
			}
			kv := mvcc.AppendKeyValue(nil, fmt.Sprintf("key%06d", i), &mvcc.Version{Main: i + 2, Create: i + 2, Count: 1}, value)
			add(etcdfile.Row{Revision: etcdfile.Revision{Main: i + 2}, KeyValue: kv})
		}
	})
}

// runAndKill starts a restore and kills it after a random delay of up to 1.5 times a restore's usual duration.
// It reports whether the restore finished before the kill.
func runAndKill(t *testing.T, rng *rand.Rand, takes time.Duration, args []string) (ended bool) {
	t.Helper()
	cmd := exec.Command(launch.Binary(t, "keelson"), args...)
	var out bytes.Buffer
	cmd.Stdout, cmd.Stderr = &out, &out
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	timer := time.AfterFunc(time.Duration(rng.Int64N(int64(takes+takes/2))), func() { _ = cmd.Process.Signal(syscall.SIGKILL) })
	defer timer.Stop()
	err := cmd.Wait()
	if exit := (*exec.ExitError)(nil); errors.As(err, &exit) && exit.Sys().(syscall.WaitStatus).Signaled() {
		return false
	}
	if err != nil {
		t.Fatalf("keelson %v failed: %v\n%s", args, err, out.Bytes())
	}
	return true
}

func random(t *testing.T) *rand.Rand {
	return rand.New(rand.NewPCG(testseed.For(t), 0))
}

// TestKilled kills a restore at random times. The target must be absent or complete, and the next restore must work.
func TestKilled(t *testing.T) {
	path, rng := largeSnapshot(t), random(t)
	base := t.TempDir()
	data, wal := filepath.Join(base, "data"), filepath.Join(base, "wal")
	args := []string{
		"snapshot", "restore", path, "--data-dir", data, "--wal-dir", wal, "--name", "a", "--initial-advertise-peer-urls", "http://127.0.0.1:1",
		"--initial-cluster", "a=http://127.0.0.1:1,b=http://127.0.0.1:2",
	}
	whole := func() {
		t.Helper()
		if out := run(t, "keelson", "check", "--data-dir", data); !bytes.Contains(out, []byte("15000 keys")) || !bytes.HasPrefix(out, []byte("sound")) {
			t.Fatalf("keelson check printed %s, want a sound store with 15000 keys", out)
		}
		if entries, err := os.ReadDir(wal); err != nil || len(entries) == 0 {
			t.Fatalf("WAL directory has %v, error %v; want at least one file", entries, err)
		}
		if err := errors.Join(os.RemoveAll(data), os.RemoveAll(wal)); err != nil {
			t.Fatal(err)
		}
	}
	begun := time.Now()
	run(t, "keelson", args...)
	takes := time.Since(begun)
	whole()
	ended := 0
	for range kills {
		done := runAndKill(t, rng, takes, args)
		_, err := os.Stat(filepath.Join(data, "member"))
		if done && err != nil {
			t.Fatalf("the restore finished without a member directory: %v", err)
		}
		if err == nil {
			ended++
			whole()
		}
	}
	run(t, "keelson", args...)
	if left, err := filepath.Glob(filepath.Join(base, "*", "*")); err != nil || len(left) != 2 {
		t.Errorf("after the last restore: found %q, %v", left, err)
	}
	whole()
	t.Logf("%d of %d had ended; one takes %v", ended, kills, takes)
}

// TestKilledPostgres is like TestKilled, for Postgres: the restored schema must be absent or complete.
func TestKilledPostgres(t *testing.T) {
	path, rng := largeSnapshot(t), random(t)
	server := pg.Run(t, pg.Options{})
	args := []string{"snapshot", "restore", path, "--datastore", server.URL("postgres")}
	schemas := func() string {
		t.Helper()
		got, err := server.Query(t.Context(), "SELECT coalesce(string_agg(nspname, ' ' ORDER BY nspname), '') FROM pg_namespace WHERE nspname LIKE 'keelson%'")
		if err != nil {
			t.Fatal(err)
		}
		return got
	}
	whole := func() {
		t.Helper()
		if out := run(t, "keelson", "check", "--datastore", server.URL("postgres")); !bytes.Contains(out, []byte("15000 keys")) || !bytes.HasPrefix(out, []byte("sound")) {
			t.Fatalf("keelson check printed %s, want a sound store with 15000 keys", out)
		}
		if _, err := server.Query(t.Context(), "DROP SCHEMA keelson CASCADE"); err != nil {
			t.Fatal(err)
		}
	}
	begun := time.Now()
	run(t, "keelson", args...)
	takes := time.Since(begun)
	whole()
	ended := 0
	for range kills {
		done := runAndKill(t, rng, takes, args)
		// Wait until Postgres has committed or rolled back the statements of the killed process.
		if err := server.Await(t.Context(), "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'keelson'", "0"); err != nil {
			t.Fatal(err)
		}
		switch got := schemas(); {
		case got == "keelson":
			ended++
			whole()
		case done || got != "" && got != "keelson.restoring":
			t.Fatalf("restore finished: %v; found the unexpected schemas %q", done, got)
		}
	}
	run(t, "keelson", args...)
	if got := schemas(); got != "keelson" {
		t.Errorf("after the last restore: found %s", got)
	}
	whole()
	t.Logf("%d of %d had ended; one takes %v", ended, kills, takes)
}

// TestConcurrentRestores checks that exactly one of several restores to the same target succeeds.
func TestConcurrentRestores(t *testing.T) {
	path := largeSnapshot(t)
	server := pg.Run(t, pg.Options{})
	for _, place := range [][]string{{"--data-dir", filepath.Join(t.TempDir(), "data")}, {"--datastore", server.URL("postgres")}} {
		type result struct {
			out []byte
			err error
		}
		results := make(chan result)
		for range 3 {
			go func() {
				out, err := exec.Command(launch.Binary(t, "keelson"), append([]string{"snapshot", "restore", path}, place...)...).CombinedOutput()
				results <- result{out, err}
			}()
		}
		done := 0
		for range 3 {
			r := <-results
			switch {
			case r.err == nil:
				done++
			case strings.Contains(string(r.out), "is running"), strings.Contains(string(r.out), "another process"), strings.Contains(string(r.out), "not empty"), strings.Contains(string(r.out), "already"):
			default:
				t.Errorf("restore failed with %v: %s; want success or a refusal because of another restore", r.err, r.out)
			}
		}
		if done != 1 {
			t.Errorf("%v: %d of 3 restores succeeded, want 1", place, done)
		}
		if out := run(t, "keelson", append([]string{"check"}, place...)...); !bytes.Contains(out, []byte("15000 keys")) {
			t.Errorf("keelson check printed %s, want 15000 keys", out)
		}
	}
}

package cli

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/drivers/sqlite"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/datastore"
	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/sqllog/verify"
	"github.com/keelson-io/keelson/test/kit/livecopy"
)

// output is the result of one run of the program.
type output struct {
	code           int
	stdout, stderr string
}

func run(t *testing.T, environ []string, args ...string) output {
	t.Helper()
	var stdout, stderr bytes.Buffer
	p := command.Program{Args: args, Environ: environ, Stdout: &stdout, Stderr: &stderr}
	return output{Run(t.Context(), &p), stdout.String(), stderr.String()}
}

// store makes a store with these entries in a data directory.
func store(t *testing.T, entries ...drivers.Entry) (dataDir string) {
	t.Helper()
	dataDir = t.TempDir()
	log := openStore(t, dataDir)
	if len(entries) > 0 {
		if err := log.Append(t.Context(), drivers.End{}, &drivers.Batch{ID: drivers.BatchID{1}, Entries: entries}); err != nil {
			t.Fatal(err)
		}
	}
	if err := log.Close(); err != nil {
		t.Fatal(err)
	}
	return dataDir
}

func openStore(t *testing.T, dataDir string) *sqlite.Log {
	t.Helper()
	path, err := datadir.DatabasePath(dataDir)
	if err != nil {
		t.Fatal(err)
	}
	log, err := sqlite.Open(context.WithoutCancel(t.Context()), sqlite.Options{Path: path})
	if err != nil {
		t.Fatal(err)
	}
	return log
}

// put returns an entry that creates key with the value "v" at revision main.
func put(key string, main byte) drivers.Entry {
	return drivers.Entry{Kind: mvcc.KindPut, Meta: append([]byte{main, 0, 0, 1, 0, 1}, key...), Value: []byte("v")}
}

func TestCheckSound(t *testing.T) {
	dir := store(t, put("a", 2), put("b", 3))
	want := "sound: 2 entries up to position 2 (scrubbed up to 0), revision 3 with 2 revisions kept, never compacted, 2 keys, 0 leases, 0 users, 0 roles, 0 members\n"
	for _, o := range []output{
		run(t, nil, "check", "--data-dir", dir),
		run(t, []string{"ETCD_DATA_DIR=" + dir}, "check"),
		run(t, []string{"KEELSON_DATASTORE=postgres://127.0.0.1:1/db", "KEELSON_DATASTORE_PASSWORD_FILE=none"}, "check", "--data-dir", dir),
	} {
		if o.code != 0 || o.stdout != want || o.stderr != "" {
			t.Errorf("unexpected result: %+v", o)
		}
	}
}

func TestCheckFindings(t *testing.T) {
	dir := store(t, put("a", 2), put("b", 4), drivers.Entry{Kind: mvcc.KindCompaction, Meta: []byte{2}})
	o := run(t, nil, "check", "--data-dir", dir)
	want := "I2: position 2: revision 4 follows revision 2\n" +
		"1 finding: 3 entries up to position 3 (scrubbed up to 0), revision 4 with 2 revisions kept, compact revision 2, 2 keys, 0 leases, 0 users, 0 roles, 0 members\n"
	if o.code != 1 || o.stdout != want || !strings.Contains(o.stderr, "keelson repair") || !strings.Contains(o.stderr, "a code for bug reports") {
		t.Errorf("unexpected result: %+v", o)
	}
	o = run(t, nil, "check", "--data-dir", dir, "--json")
	lines := strings.Split(strings.TrimSpace(o.stdout), "\n")
	var f verify.Finding
	var s verify.Summary
	if o.code != 1 || len(lines) != 2 || json.Unmarshal([]byte(lines[0]), &f) != nil || json.Unmarshal([]byte(lines[1]), &s) != nil {
		t.Fatalf("unexpected result: %+v", o)
	}
	if f != (verify.Finding{Rule: "I2", Position: 2, Text: "revision 4 follows revision 2"}) || s.Findings != 1 || s.Keys != 2 {
		t.Errorf("got finding %+v and summary %+v, want one I2 finding at position 2, and 2 keys", f, s)
	}
}

// TestCheckBounded: a store with a finding for every entry does not flood the terminal.
func TestCheckBounded(t *testing.T) {
	const maxShown = 1000
	entries := make([]drivers.Entry, maxShown+5)
	for i := range entries {
		entries[i] = drivers.Entry{Kind: 99, Meta: []byte{1}}
	}
	o := run(t, nil, "check", "--data-dir", store(t, entries...))
	lines := strings.Split(strings.TrimSpace(o.stdout), "\n")
	if o.code != 1 || len(lines) != maxShown+2 || lines[maxShown] != "... and 5 more" {
		t.Errorf("got exit code %d and %d lines, ending in %q; want code 1 and 5 findings left out", o.code, len(lines), lines[len(lines)-2:])
	}
}

// TestCheckRefuses checks that a data directory is refused if it is empty, not Keelson's, or in use. No file may be created.
func TestCheckRefuses(t *testing.T) {
	empty, etcd, foreign, served := t.TempDir(), t.TempDir(), t.TempDir(), t.TempDir()
	for _, dir := range []string{filepath.Join(etcd, "member", "wal"), filepath.Join(foreign, "member")} {
		if err := os.MkdirAll(dir, 0o700); err != nil {
			t.Fatal(err)
		}
	}
	if err := os.WriteFile(filepath.Join(foreign, "member", "keelson.db"), []byte(strings.Repeat("text ", 1000)), 0o600); err != nil {
		t.Fatal(err)
	}
	log := openStore(t, served)
	defer log.Close()
	for dir, text := range map[string]string{
		empty: "there is no store under", etcd: "etcd", foreign: drivers.ErrForeign.Error(), served: drivers.ErrLocked.Error(),
	} {
		if o := run(t, nil, "check", "--data-dir", dir); o.code != 1 || o.stdout != "" || !strings.Contains(o.stderr, text) {
			t.Errorf("want %q: %+v", text, o)
		}
	}
	if left, err := os.ReadDir(empty); err != nil || len(left) > 0 {
		t.Errorf("the check left %v in an empty directory (%v)", left, err)
	}
}

func TestCheckUsage(t *testing.T) {
	for _, args := range [][]string{{"check", "--nonsense"}, {"check", "somewhere"}, {"check", "--datastore", "mysql://db"}} {
		if o := run(t, nil, args...); o.code != 2 || o.stdout != "" || !strings.Contains(o.stderr, "keelson check --help") {
			t.Errorf("%v: got %+v, want a usage error", args, o)
		}
	}
}

// TestCheckWithoutRaftLog checks that a missing Raft log is an error, even if the database is intact.
func TestCheckWithoutRaftLog(t *testing.T) {
	dir := t.TempDir()
	_, stop := serveDir(t, dir)
	stop()
	if got := run(t, nil, "check", "--data-dir", dir); got.code != 0 {
		t.Fatalf("got %+v, want exit code 0", got)
	}
	if err := os.RemoveAll(filepath.Join(dir, "member", "raft")); err != nil {
		t.Fatal(err)
	}
	if got := run(t, nil, "check", "--data-dir", dir); got.code != 1 || !strings.Contains(got.stderr, "Raft log") {
		t.Errorf("unexpected result: %+v", got)
	}
}

// TestCheckUncertainEnd checks that an uncertain end of the Raft log gives a warning, but no failure.
func TestCheckUncertainEnd(t *testing.T) {
	o := config.Default()
	o.DataDir = t.TempDir()
	_, stop := serveDir(t, o.DataDir)
	stop()
	if got := run(t, nil, "check", "--data-dir", o.DataDir); got.code != 0 || got.stderr != "" {
		t.Fatalf("after a stop: got %+v, want no warning", got)
	}
	// Opening cuts the Raft log after its last frame. So a copy that is made now looks like a shortened log.
	log, err := datastore.Open(t.Context(), o, slog.New(slog.DiscardHandler), false)
	if err != nil {
		t.Fatal(err)
	}
	dir := t.TempDir()
	if err := errors.Join(livecopy.CopyFS(dir, os.DirFS(o.DataDir)), log.Close()); err != nil {
		t.Fatal(err)
	}
	got := run(t, nil, "check", "--data-dir", dir)
	if got.code != 0 || !strings.HasPrefix(got.stdout, "sound") || !strings.Contains(got.stderr, "uncertain: writes after revision 1 ") {
		t.Errorf("got %+v, want exit code 0 and a warning", got)
	}
}

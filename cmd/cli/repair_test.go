package cli

import (
	"bytes"
	"encoding/json"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// TestRepair follows an operator: the report, a backup that saves the value, and the repair.
func TestRepair(t *testing.T) {
	dir, backup := t.TempDir(), filepath.Join(t.TempDir(), "backup.db")
	want := func(code int, text string, args ...string) output {
		t.Helper()
		o := run(t, nil, args...)
		if o.code != code || !strings.Contains(o.stdout+o.stderr, text) {
			t.Fatalf("%v: got %+v, want code %d and %q", args, o, code, text)
		}
		return o
	}
	endpoint, stop := serveDir(t, dir)
	want(0, "", "put", "--endpoints", endpoint, "app/web", "replicas=1")
	want(0, "", "snapshot", "save", "--endpoints", endpoint, backup)
	want(1, "in use", "repair", "--data-dir", dir, "--apply")
	stop()
	want(0, "nothing to repair", "repair", "--data-dir", dir)

	// A restored store has no Raft log that could supply the value.
	dir = filepath.Join(t.TempDir(), "restored")
	want(0, "", "snapshot", "restore", backup, "--data-dir", dir)
	path := filepath.Join(dir, "member", "keelson.db")
	if err := os.WriteFile(path, bytes.ReplaceAll(contents(t, path), []byte("replicas=1"), []byte("##########")), 0o600); err != nil {
		t.Fatal(err)
	}
	want(1, "lost: key app/web: the current value, of revision 2, is lost", "repair", "--data-dir", dir)
	printed := lines(want(1, "", "repair", "--data-dir", dir, "--from", backup, "--json").stdout)
	var summary map[string]any
	if err := json.Unmarshal([]byte(printed[len(printed)-1]), &summary); err != nil || summary["verdict"] != "repairable" || summary["loses_data"] != false {
		t.Errorf("got %v, %v; want a repair without loss", printed, err)
	}
	want(1, "--from", "repair", "--data-dir", dir, "--from", path, "--apply")
	want(0, "The old files are in "+filepath.Join(dir, "member", "damaged-"), "repair", "--data-dir", dir, "--from", backup, "--apply")
	want(0, "sound", "check", "--data-dir", dir)
	endpoint, stop = serveDir(t, dir)
	defer stop()
	want(0, "replicas=1", "get", "--endpoints", endpoint, "app/web")

	want(1, "there is no store", "repair", "--data-dir", t.TempDir())
	want(2, "keelson repair --help", "repair", dir)
}

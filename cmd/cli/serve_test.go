package cli

import (
	"bytes"
	"context"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/drivers/datadir"
)

// stopAt is a writer that calls stopAt.stop when a write contains stopAt.text.
type stopAt struct {
	bytes.Buffer
	text string
	stop func()
}

func (w *stopAt) Write(p []byte) (int, error) {
	if bytes.Contains(p, []byte(w.text)) {
		w.stop()
	}
	return w.Buffer.Write(p)
}

// TestStopWhileDataDirLocked stops a server that is waiting for a locked data directory. The exit code must be 0.
func TestStopWhileDataDirLocked(t *testing.T) {
	dir := t.TempDir()
	log := openStore(t, dir)
	defer log.Close()
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	stderr := &stopAt{text: "the data directory " + dir + ": waiting", stop: stop}
	p := command.Program{Args: []string{"--data-dir", dir}, Stderr: stderr}
	if code := Run(ctx, &p); code != 0 || !strings.Contains(stderr.String(), "stopped before the server was ready") {
		t.Errorf("exit code %d, %s", code, stderr.String())
	}
	if _, err := datadir.DatabasePath(dir); err != nil {
		t.Error(err)
	}
}

// TestSettingsLogged checks that the log shows the effective settings, and the flags that a configuration file overrides.
func TestSettingsLogged(t *testing.T) {
	// An incomplete etcd directory makes the server exit right after it logs its settings.
	dir := t.TempDir()
	if err := os.MkdirAll(filepath.Join(dir, "member", "wal"), 0o700); err != nil {
		t.Fatal(err)
	}
	path := filepath.Join(dir, "c.yml")
	if err := os.WriteFile(path, []byte("data-dir: "+dir+"\nquota-backend-bytes: 55\nlog-level: INFO\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	o := run(t, []string{"ETCD_MAX_TXN_OPS=7"}, "--config-file", path, "--quota-backend-bytes=77")
	for _, part := range []string{`"flag":"ETCD_MAX_TXN_OPS"`, `"flag":"quota-backend-bytes"`, `"msg":"starting an etcd server","config-file":"` + path + `"`, `"quota-backend-bytes":55,`, `"max-txn-ops":128,`} {
		if !strings.Contains(o.stderr, part) {
			t.Errorf("%s is missing from the log: %s", part, o.stderr)
		}
	}
}

// TestNoFsync checks the warning that --unsafe-no-fsync has no effect.
func TestNoFsync(t *testing.T) {
	dir := t.TempDir()
	// An incomplete etcd directory makes the server exit right after its warnings.
	if err := os.MkdirAll(filepath.Join(dir, "member", "wal"), 0o700); err != nil {
		t.Fatal(err)
	}
	o := run(t, nil, "--data-dir", dir, "--unsafe-no-fsync")
	if o.code != 1 || !strings.Contains(o.stderr, `"flag":"unsafe-no-fsync"`) {
		t.Errorf("unexpected result: %+v", o)
	}
	if o = run(t, nil, "--data-dir", dir); strings.Contains(o.stderr, `"flag":"unsafe-no-fsync"`) {
		t.Errorf("unexpected result: %+v", o)
	}
}

package main

import (
	"bytes"
	"context"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/server"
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
	p := program{args: []string{"--data-dir", dir}, stderr: stderr}
	if code := p.run(ctx); code != 0 || !strings.Contains(stderr.String(), "stopped before the server was ready") {
		t.Errorf("exit code %d, %s", code, stderr.String())
	}
	if _, err := server.DatabasePath(dir); err != nil {
		t.Error(err)
	}
}

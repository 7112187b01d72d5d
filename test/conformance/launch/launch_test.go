package launch

import (
	"context"
	"os"
	"path/filepath"
	"testing"
	"time"
)

// TestAddressInUse simulates a server that keeps waiting for a busy address. Start must retry with another address.
func TestAddressInUse(t *testing.T) {
	dir := t.TempDir()
	binary := filepath.Join(dir, "server")
	script := `#!/bin/sh
mkdir "$TRIED" && echo "waiting: bind: address already in use" || echo "ready to serve client requests"
exec sleep 600
`
	if err := os.WriteFile(binary, []byte(script), 0o700); err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
	defer cancel()
	p, err := Start(ctx, Options{Binary: binary, Dir: dir, Env: []string{"TRIED=" + filepath.Join(dir, "tried")}})
	if err != nil {
		t.Fatal(err)
	}
	if err := p.Kill(); err != nil {
		t.Error(err)
	}
}

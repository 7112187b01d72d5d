package server

import (
	"errors"
	"os"
	"path/filepath"
	"syscall"
	"testing"
)

// A data directory that is a file must not be reported as an unfinished restore.
func TestDatabasePathOfFile(t *testing.T) {
	path := filepath.Join(t.TempDir(), "file")
	if err := os.WriteFile(path, nil, 0o600); err != nil {
		t.Fatal(err)
	}
	if _, err := DatabasePath(path); !errors.Is(err, syscall.ENOTDIR) {
		t.Error(err)
	}
}

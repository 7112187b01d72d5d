package migrate

import (
	"errors"
	"os"
	"path/filepath"
	"testing"

	"github.com/keelson-io/keelson/internal/etcdfile"
)

// TestCheckWAL checks that a missing or incomplete WAL is refused. The tests with real etcd WALs are in test/conformance/migrate.
func TestCheckWAL(t *testing.T) {
	f, err := etcdfile.Open(storeFile(t, -1, 1000), etcdfile.Options{})
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	dir := filepath.Join(t.TempDir(), etcdWAL)
	if err := checkWAL(dir, f); !errors.Is(err, etcdfile.ErrBehind) {
		t.Errorf("without a log: %v", err)
	}
	if err := os.MkdirAll(dir, 0o700); err != nil {
		t.Fatal(err)
	}
	if err := checkWAL(dir, f); !errors.Is(err, etcdfile.ErrBehind) {
		t.Errorf("with an empty directory: %v", err)
	}
	if err := os.WriteFile(filepath.Join(dir, "0000000000000000-0000000000000000.wal"), nil, 0o600); err != nil {
		t.Fatal(err)
	}
	if err := checkWAL(dir, f); !errors.Is(err, etcdfile.ErrWAL) {
		t.Errorf("with an empty file: %v", err)
	}
}

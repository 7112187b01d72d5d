package datadir

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"testing/fstest"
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

// A server must not start with an empty store if the server's data were copied into a subdirectory of the data directory.
// If the data directory has a store in the usual place too, the server ignores the copy.
func TestNestedCopy(t *testing.T) {
	dir := t.TempDir()
	for _, member := range []string{"etcd/member", "member"} {
		if err := os.CopyFS(filepath.Join(dir, member), fstest.MapFS{Database.name: {}}); err != nil {
			t.Fatal(err)
		}
		if _, err := DatabasePath(dir); (err == nil) != (member == "member") {
			t.Errorf("with a database in %s: DatabasePath returned %v", member, err)
		}
	}
}

func TestDatabasePathDetectsMixedData(t *testing.T) {
	dir := t.TempDir()
	path, err := DatabasePath(dir)
	if err == nil {
		err = errors.Join(os.WriteFile(path, nil, 0o600), os.Mkdir(filepath.Join(dir, "member", "wal"), 0o700))
	}
	if err != nil {
		t.Fatal(err)
	}
	if _, err := DatabasePath(dir); err == nil || !strings.Contains(err.Error(), "of Keelson") {
		t.Error(err)
	}
	if err := os.Remove(path); err != nil {
		t.Fatal(err)
	}
	if _, err := DatabasePath(dir); err == nil || strings.Contains(err.Error(), "of Keelson") {
		t.Error(err)
	}
}

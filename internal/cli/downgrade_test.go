package cli

import (
	"bytes"
	"encoding/binary"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
)

func databaseOf(t *testing.T, dataDir string) (path string, content []byte) {
	t.Helper()
	path = filepath.Join(dataDir, "member", "keelson.db")
	content, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	return path, content
}

// schemaOf returns SQLite's user_version, from the header of the file.
func schemaOf(t *testing.T, dataDir string) uint32 {
	t.Helper()
	_, content := databaseOf(t, dataDir)
	return binary.BigEndian.Uint32(content[60:])
}

func TestDowngrade(t *testing.T) {
	dir := store(t, put("a", 2), put("b", 3))
	path, _ := databaseOf(t, dir)
	owner := os.Getuid()
	if owner == 0 {
		owner = 4321
	}
	if os.Chown(path, owner, -1) != nil || os.Chmod(path, 0o640) != nil || schemaOf(t, dir) != 3 {
		t.Fatal("the store could not be prepared")
	}
	for range 2 {
		if o := run(t, nil, "downgrade", "--data-dir", dir); o.code != 0 || !strings.Contains(o.stdout, "at revision 3.") || o.stderr != "" || schemaOf(t, dir) != 2 {
			t.Fatalf("got %+v and schema %d", o, schemaOf(t, dir))
		}
		files, _ := filepath.Glob(filepath.Join(dir, "member", "*"))
		for _, file := range files {
			if info, err := os.Stat(file); err != nil || int(info.Sys().(*syscall.Stat_t).Uid) != owner || file == path && info.Mode().Perm() != 0o640 {
				t.Errorf("%s has another owner or mode: %+v, %v", file, info, err)
			}
		}
	}
	if o := run(t, nil, "check", "--data-dir", dir); o.code != 0 || !strings.Contains(o.stdout, " 2 keys") {
		t.Errorf("check: %+v", o)
	}
}

func TestDowngradeFindsStoreOfKine(t *testing.T) {
	dir := t.TempDir()
	if o := run(t, nil, "downgrade", "--data-dir", dir); o.code != 1 || !strings.Contains(o.stderr, "there is no store under "+dir+":") {
		t.Errorf("an empty directory: %+v", o)
	}
	taken := filepath.Join(dir, "state.db.keelson")
	if err := os.Rename(store(t, put("a", 2)), taken); err != nil {
		t.Fatal(err)
	}
	if o := run(t, nil, "downgrade", "--data-dir", dir); o.code != 0 || schemaOf(t, taken) != 2 {
		t.Errorf("got %+v and schema %d", o, schemaOf(t, taken))
	}
}

func TestDowngradeRefuses(t *testing.T) {
	entry := put("a", 2)
	entry.Value = []byte("replicas=1")
	dir := store(t, entry)
	log := openStore(t, dir)
	if o := run(t, nil, "downgrade", "--data-dir", dir); o.code != 1 || !strings.Contains(o.stderr, "in use") {
		t.Errorf("a running server: %+v", o)
	}
	if err := log.Close(); err != nil {
		t.Fatal(err)
	}
	path, content := databaseOf(t, dir)
	content = bytes.ReplaceAll(content, entry.Value, []byte("replicas=9"))
	if err := os.WriteFile(path, content, 0o600); err != nil {
		t.Fatal(err)
	}
	if o := run(t, nil, "downgrade", "--data-dir", dir); o.code != 1 || !strings.Contains(o.stderr, path) || !strings.Contains(o.stderr, "keelson repair") {
		t.Errorf("a damaged store: %+v", o)
	}
	if _, after := databaseOf(t, dir); !bytes.Equal(after, content) {
		t.Error("the damaged file was changed")
	}
}

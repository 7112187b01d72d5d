package disk

import (
	"errors"
	"os"
	"path/filepath"
	"testing"
)

func TestNewRemovesOnlyAbandonedDirectories(t *testing.T) {
	parent := t.TempDir()
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	filled := func(parent string) *ScratchDir {
		d, err := NewScratchDir(parent, "test")
		must(err)
		must(os.WriteFile(filepath.Join(d.Path, "db"), nil, 0o600))
		return d
	}
	used, killed, elsewhere := filled(parent), filled(parent), filled(t.TempDir())
	must(errors.Join(killed.lock.Close(), elsewhere.lock.Close())) // as the kernel does at a kill
	foreign, link := filepath.Join(parent, "keelson-backup-1"), filepath.Join(parent, "keelson-link")
	must(errors.Join(os.Mkdir(foreign, 0o700), os.WriteFile(foreign+"/db", nil, 0o600), os.Symlink(elsewhere.Path, link)))

	next := filled(parent)
	for _, dir := range []string{used.Path, foreign, link} {
		if _, err := os.Stat(dir + "/db"); err != nil {
			t.Error(err)
		}
	}
	must(errors.Join(next.Remove(), next.Remove(), used.Remove()))
	if left, _ := os.ReadDir(parent); len(left) != 2 {
		t.Errorf("%v remain, want only the foreign directory and the link", left)
	}
}

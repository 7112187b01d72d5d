package destination

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/standin"
	"github.com/keelson-io/keelson/test/sim/simdisk"
)

func TestNewDirIsDurable(t *testing.T) {
	root, err := filepath.EvalSymlinks(t.TempDir())
	if err != nil {
		t.Fatal(err)
	}
	survives, dir := standin.PowerCut(t), filepath.Join(root, "backups")
	if _, err := OpenDir(dir); err != nil || !survives(dir) {
		t.Errorf("the directory was not synced into its parent; error %v", err)
	}
}

func TestContentOutlastsPowerCut(t *testing.T) {
	content := strings.Repeat("many sectors ", 1000)
	snapshot := Snapshot{Cluster: 7, Time: at("2000-01-01T00:00:00Z"), Revision: 1, Size: int64(len(content))}
	for name, put := range map[string]func(*Directory) error{
		"a/object":      func(dir *Directory) error { return dir.PutObject(t.Context(), "a/object", []byte(content)) },
		snapshot.Name(): func(dir *Directory) error { return dir.Put(t.Context(), snapshot, strings.NewReader(content)) },
	} {
		before := simdisk.New(t.TempDir(), 1)
		defer before.Close()
		assert.OK(t, put(NewWriteDir(filepath.Join(before.Dir(), "place"))))
		after := before.Crash(simdisk.PowerCut, t.TempDir())
		defer after.Close()
		if got, err := os.ReadFile(filepath.Join(after.Dir(), "place", name)); err != nil || string(got) != content {
			t.Errorf("%s has other bytes after a power cut: %d of %d, error %v", name, len(got), len(content), err)
		}
	}
}

// An upload has ended between its rename and the sync of its folder. A server that lists the file relies on it from then on.
func TestListedFileOutlastsPowerCut(t *testing.T) {
	snapshot := Snapshot{Cluster: 7, Time: at("2000-01-01T00:00:00Z"), Revision: 1}
	for name, list := range map[string]func(*Directory) error{
		"a/object":      func(dir *Directory) error { return ListObjects(t.Context(), dir, "a/", func(string, int64) {}) },
		snapshot.Name(): func(dir *Directory) error { _, err := dir.List(t.Context()); return err },
	} {
		for seed := range uint64(10) {
			before := simdisk.New(t.TempDir(), seed)
			defer before.Close()
			dir := NewWriteDir(filepath.Join(before.Dir(), "place"))
			assert.OK(t, dir.PutObject(t.Context(), "a/first", nil))
			f, err := dir.createPart(name)
			assert.OK(t, err)
			assert.OK(t, errors.Join(disk.SyncFile(f), disk.RenameFile(f.Name(), dir.file(name)), f.Close()))
			assert.OK(t, list(dir))
			after := before.Crash(simdisk.PowerCut, t.TempDir())
			defer after.Close()
			_, err = os.Stat(filepath.Join(after.Dir(), "place", name))
			assert.OK(t, err)
		}
	}
}

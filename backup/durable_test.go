package backup

import (
	"path/filepath"
	"testing"

	"github.com/keelson-io/keelson/test/standin"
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

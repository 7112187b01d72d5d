package destination

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"testing"

	"github.com/keelson-io/keelson/test/kit/assert"
)

// fs.ErrNotExist means that a backup is gone, and the server then offers to go on without it.
func TestUnmountedShareHasLostNoBackup(t *testing.T) {
	d := NewReadDir(filepath.Join(t.TempDir(), "share", "backups"))
	_, listErr := d.List(t.Context())
	_, openErr := d.Open(t.Context(), "name")
	_, readErr := d.ReadObject(t.Context(), "a/name", 0, 1)
	for _, err := range []error{listErr, openErr, readErr, ListObjects(t.Context(), d, "", nil), d.Remove(t.Context(), "name"), d.RemoveObject(t.Context(), "a/name")} {
		assert.Fails(t, err, "share is missing")
		assert.Equal(t, errors.Is(err, fs.ErrNotExist), false)
	}
}

// The share goes away in the middle of an upload. If the upload created its path, all later backups would go to the local disk.
func TestUploadCreatesNoMountPoint(t *testing.T) {
	share := filepath.Join(t.TempDir(), "share")
	_, err := NewWriteDir(filepath.Join(share, "backups")).createPart("a/b/name") // put has just found the directory
	if _, missing := os.Stat(share); err == nil || missing == nil {
		t.Errorf("the upload has created the path (%v)", err)
	}
}

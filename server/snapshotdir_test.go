package server

import (
	"bytes"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/test/kit/assert"
)

func TestUnwritableSnapshotDirIsIgnored(t *testing.T) {
	parent := t.TempDir()
	assert.OK(t, os.WriteFile(filepath.Join(parent, "file"), nil, 0o600))
	assert.OK(t, os.Symlink("/proc", filepath.Join(parent, "read-only"))) // not even root can write there
	for own, want := range map[string]string{"new": parent, "file": os.TempDir(), "read-only": os.TempDir()} {
		var log bytes.Buffer
		dirs := snapshotDirs{given: parent, logger: slog.New(slog.NewTextHandler(&log, nil))}
		assert.Equal(t, dirs.choose(own), filepath.Join(want, own))
		assert.Equal(t, strings.Contains(log.String(), "--snapshot-dir"), want != parent)
	}
}

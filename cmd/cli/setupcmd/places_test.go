package setupcmd

import (
	"strings"
	"testing"
	"time"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/cmd/cli/installed"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/server/config"
)

// No member runs in this test. It would see the same paths as the machine that joins, and write into the empty directory.
func TestBareMountPointIsRefused(t *testing.T) {
	s := setup{opts: config.Options{BackupContinuous: time.Second}}
	empty := destination.Dir(t.TempDir())
	for _, p := range []place{{at: empty}, {at: empty, witness: true}} {
		want := p.String() + " is empty on this machine"
		if err := s.checkShared(t.Context(), p); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want %q", err, want)
		}
	}
}

// The root of a real machine is "/", so it ends in a slash.
func TestDirectoryInMemoryIsRefused(t *testing.T) {
	root := t.TempDir() + "/"
	s := setup{p: &command.Program{Root: root}, place: &installed.Layout{UnderSystemd: true}}
	for _, dir := range []string{"dev/shm/backup", "proc/backup"} {
		if err := s.checkDir(t.Context(), place{at: destination.Dir(root + dir)}); err == nil || !strings.Contains(err.Error(), "do not last") {
			t.Errorf("/%s: got the error %v", dir, err)
		}
	}
}

package setupcmd

import (
	"strings"
	"testing"
	"time"

	"github.com/keelson-io/keelson/internal/backup/destination"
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

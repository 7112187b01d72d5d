package cli

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/test/kit/assert"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/ports"
)

// "latest" and a time after the end of the backup both ask for the newest data, so they must not pass over a newer snapshot.
func TestLatestDoesNotPassOverASnapshot(t *testing.T) {
	t.Parallel()
	folders := t.TempDir()
	place, snapshot := filepath.Join(folders, "behind"), destination.Snapshot{Cluster: 1, Revision: 5, Time: time.Now()}
	assert.OK(t, os.Rename(backupOfThreeKeys(t), place))
	assert.OK(t, os.WriteFile(filepath.Join(place, snapshot.Name()), nil, 0o600))
	h := startHost(t, "--backup-to="+folders, "--backup-continuous=10ms")
	h.create("red")
	for moment, code := range map[string]int{"latest": 1, "now": 1, "4": 0} {
		for _, line := range []string{
			"restore --data-dir NEW --to",
			"migrate --to dir:NEW --at",
			"init --dir NEW --dry-run --address " + ports.At(nt.Must[int](t)(ports.Pair())) + " --to",
		} {
			args := strings.Fields(strings.ReplaceAll(line, "NEW", filepath.Join(t.TempDir(), "new")))
			got := run(t, nil, append(args, moment, "--from", place)...)
			if got.code != code || code == 1 && !strings.Contains(got.stderr, snapshot.Name()) {
				t.Errorf("%s %s: got %+v, want exit code %d", line, moment, got, code)
			}
		}
		want := map[int]string{0: "Restored", 1: snapshot.Name()}[code]
		h.want(code, want, "store restore red --backup-folder behind --to %s", moment)
		h.want(code, want, "store restore red --from %s --to %s", place, moment)
	}
}

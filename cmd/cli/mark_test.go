package cli

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/etcdtest"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

// Without the mark, an empty server takes an idle store for lost.
func TestStatusShowsMarkThatCannotBeWritten(t *testing.T) {
	t.Parallel()
	place := t.TempDir()
	obstacle := filepath.Join(place, "running")
	assert.OK(t, os.WriteFile(obstacle, nil, 0o600))
	url, _ := serveWith(t, "--backup-continuous=100ms --backup-to="+place)
	shown := func() bool {
		out := run(t, nil, "status", "-w", "json", "--endpoints="+url).stdout
		return strings.Contains(out, `"backup_failing"`) && strings.Contains(out, "marked as in use")
	}
	await.Until(t, "backup_failing", shown)
	nt.AwaitBackup(t, place, etcdtest.Create(t, nt.ClientAs(t, "", url), "k", "v"))
	assert.OK(t, os.Remove(obstacle))
	await.Until(t, "the end of backup_failing", func() bool { return !shown() })
}

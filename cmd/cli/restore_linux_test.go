package cli

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/etcdtest"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

// On a terminal, only the name of a timeline lets the restore go on.
func TestRestoreAsksOnATerminal(t *testing.T) {
	t.Parallel()
	place, old := wentBack(t)
	c, stop := serveBackedUp(t, old, place)
	etcdtest.Create(t, c, "later", "v")
	nt.AwaitBackup(t, place, etcdtest.Create(t, c, "later still", "v"))
	assert.OK(t, stop())
	const refused, controlC, controlD = "\nkeelson: restore: ", "\x03", "\x04"
	for keys, want := range map[string]string{"1\n": "Restored revision 3", "y\n": refused, "\n": refused, controlC: refused, controlD: refused} {
		dir := filepath.Join(t.TempDir(), "data")
		p := inTerminal(t, "restore --from "+place+" --data-dir "+dir)
		p.awaitOutput("timeline 2-", "timeline 1-", "or nothing to stop: ")
		p.press(keys)
		p.awaitOutput(want)
		err := p.cmd.Wait()
		if files, _ := os.ReadDir(dir); (err != nil) != (want == refused) || (len(files) == 0) != (want == refused) {
			t.Errorf("after %q, the restore ended with %v, and made %v", keys, err, files)
		}
	}
}

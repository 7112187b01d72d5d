package cli

import (
	"io"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/test/kit/kinetest"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/shortdir"
)

func TestKineReadsBackupTo(t *testing.T) {
	place := t.TempDir()
	line := "kine --metrics-bind-address=0 --endpoint=" + kinetest.File(t).Endpoint() + " --listen-address=unix://" + shortdir.New(t) + "/s"
	environ := []string{"KEELSON_BACKUP_CONTINUOUS=10ms", "KEELSON_BACKUP_TO=" + place}
	wantOutput(t, append(environ, "KEELSON_BACKUP_DIR="+place), line, 1, "did you mean KEELSON_BACKUP_TO")
	ended := make(chan int)
	go func() {
		ended <- Run(t.Context(), &command.Program{Args: strings.Fields(line), Environ: environ, Stderr: io.Discard})
	}()
	t.Cleanup(func() { <-ended })
	nt.AwaitBackup(t, place, 1)
}

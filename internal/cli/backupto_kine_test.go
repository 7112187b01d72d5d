package cli

import (
	"io"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/internal/cli/command"
	kt "github.com/keelson-io/keelson/test/kinetest"
	nt "github.com/keelson-io/keelson/test/nodetest"
)

func TestKineReadsBackupTo(t *testing.T) {
	place := t.TempDir()
	line := "kine --metrics-bind-address=0 --endpoint=" + kt.File(t).Endpoint() + " --listen-address=unix://" + kt.Dir(t) + "/s"
	environ := []string{"KEELSON_BACKUP_CONTINUOUS=10ms", "KEELSON_BACKUP_TO=" + place}
	wantOutput(t, append(environ, "KEELSON_BACKUP_DIR="+place), line, 1, "cannot be used together")
	ended := make(chan int)
	go func() {
		ended <- Run(t.Context(), &command.Program{Args: strings.Fields(line), Environ: environ, Stderr: io.Discard})
	}()
	t.Cleanup(func() { <-ended })
	nt.AwaitBackup(t, place, 1)
}

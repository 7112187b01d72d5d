package embed_test

import (
	"testing"

	"github.com/keelson-io/keelson/embed"
	kt "github.com/keelson-io/keelson/test/kinetest"
	nt "github.com/keelson-io/keelson/test/nodetest"
)

func TestBackupTo(t *testing.T) {
	place := t.TempDir()
	flags := []string{"--backup-continuous=10ms", "--backup-to=" + place}
	_, err := embed.Start(t.Context(), embed.Config{Dir: kt.Dir(t), Flags: append(flags, "--backup-dir="+place)})
	kt.Fails(t, err, "cannot be used together")
	s, c := start(t, embed.Config{Dir: kt.Dir(t), Flags: flags})
	nt.AwaitBackup(t, place, kt.Create(t, c, "/a", "v"))
	stop(t, s)
}

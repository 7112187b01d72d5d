package embed_test

import (
	"testing"

	"github.com/keelson-io/keelson/embed"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/etcdtest"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/shortdir"
)

func TestBackupTo(t *testing.T) {
	place := t.TempDir()
	flags := []string{"--backup-continuous=10ms", "--backup-to=" + place}
	_, err := embed.Start(t.Context(), embed.Config{Dir: shortdir.New(t), Flags: append(flags, "--backup-dir="+place)})
	assert.Fails(t, err, "there is no flag --backup-dir: give --backup-to")
	s, c := start(t, embed.Config{Dir: shortdir.New(t), Flags: flags})
	nt.AwaitBackup(t, place, etcdtest.Create(t, c, "/a", "v"))
	stop(t, s)
}

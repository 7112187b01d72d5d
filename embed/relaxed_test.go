package embed_test

import (
	"os"
	"testing"

	"github.com/keelson-io/keelson/embed"
	"github.com/keelson-io/keelson/sqllog"
	kt "github.com/keelson-io/keelson/test/kinetest"
	"github.com/keelson-io/keelson/test/livecopy"
)

func TestRelaxedWrites(t *testing.T) {
	flags := []string{"--sync=relaxed"}
	_, err := embed.Start(t.Context(), embed.Config{Memory: true, Flags: flags})
	kt.Fails(t, err, "only for a single server")

	dir, copied := kt.Dir(t), kt.Dir(t)
	s, c := start(t, embed.Config{Dir: dir, Flags: flags})
	durable := kt.Create(t, c, "/a", "v")
	last := kt.Create(t, c, "/registry/events/default/e", "v")
	kt.OK(t, livecopy.CopyFS(copied+"/member", os.DirFS(dir+"/member")))
	stop(t, s)
	for dir, want := range map[string]int64{dir: last, copied: durable + sqllog.ReservedRevisions} {
		s, c = start(t, embed.Config{Dir: dir})
		kt.Equal(t, kt.Create(t, c, "/b", "v"), want+1)
		stop(t, s)
	}
}

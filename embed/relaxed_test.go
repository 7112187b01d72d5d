package embed_test

import (
	"os"
	"testing"

	"github.com/keelson-io/keelson/embed"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/etcdtest"
	"github.com/keelson-io/keelson/test/kit/livecopy"
	"github.com/keelson-io/keelson/test/kit/shortdir"
)

func TestRelaxedWrites(t *testing.T) {
	flags := []string{"--sync=relaxed"}
	_, err := embed.Start(t.Context(), embed.Config{Memory: true, Flags: flags})
	assert.Fails(t, err, "only for a single server")

	dir, copied := shortdir.New(t), shortdir.New(t)
	s, c := start(t, embed.Config{Dir: dir, Flags: flags})
	durable := etcdtest.Create(t, c, "/a", "v")
	last := etcdtest.Create(t, c, "/registry/events/default/e", "v")
	assert.OK(t, livecopy.CopyFS(copied+"/member", os.DirFS(dir+"/member")))
	stop(t, s)
	for dir, want := range map[string]int64{dir: last, copied: durable + sqllog.ReservedRevisions} {
		s, c = start(t, embed.Config{Dir: dir})
		assert.Equal(t, etcdtest.Create(t, c, "/b", "v"), want+1)
		stop(t, s)
	}
}

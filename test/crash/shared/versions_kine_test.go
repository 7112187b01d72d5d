//go:build released

package shared

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/etcdtest"
	"github.com/keelson-io/keelson/test/kit/kinetest"
	"github.com/keelson-io/keelson/test/kit/launch"
	"github.com/keelson-io/keelson/test/kit/pg"
)

// asKine is kine's table in Postgres, on which the servers of two versions run as kine.
type asKine struct {
	kinetest.Database
	t *testing.T
}

// serve starts a server, and checks that it reads kine's data and writes the key.
func (k asKine) serve(binary, key string) (c *clientv3.Client, stop func()) {
	k.t.Helper()
	link := filepath.Join(k.t.TempDir(), "kine") // the binary runs as kine under this name
	assert.OK(k.t, os.Symlink(binary, link))
	p := launch.Run(k.t, launch.Options{Binary: link, Syntax: launch.Kine, Flags: []string{"--endpoint=" + k.URL}})
	assert.OK(k.t, p.AwaitLog(await.Context(k.t), "Kine available at"))
	if strings.Contains(p.Output(), "cannot mark kine's table") {
		k.t.Errorf("the server cannot use the table: %s", p.Output())
	}
	c = etcdtest.Client(k.t, clientv3.Config{Endpoints: []string{p.Endpoint}})
	assert.Equal(k.t, etcdtest.Get(k.t, c, "/1"), "v")
	etcdtest.Create(k.t, c, key, "v")
	return c, func() { assert.OK(k.t, p.Stop()) }
}

// TestVersionsAsKine makes a rolling upgrade of servers that have replaced kine.
func TestVersionsAsKine(t *testing.T) {
	t.Parallel()
	k := asKine{kinetest.Database{URL: pg.Run(t, pg.Options{}).URL("postgres")}, t}
	current := launch.Binary(t, "keelson")
	k.Fill(t, 3)
	old, stopOld := k.serve(*released, "/before")
	_, stopCurrent := k.serve(current, "/current")
	k.WantNoCopy(t)
	assert.Equal(t, etcdtest.Get(t, old, "/current"), "v")
	stopOld()
	_, stopOld = k.serve(*released, "/beside")
	k.WantNoCopy(t)
	stopOld()
	stopCurrent()
}

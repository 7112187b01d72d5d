//go:build released

package shared

import (
	"os"
	"os/exec"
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

func (k asKine) run(binary string, args ...string) {
	k.t.Helper()
	if out, err := exec.CommandContext(await.Context(k.t), binary, args...).CombinedOutput(); err != nil {
		k.t.Fatalf("%s %s: %v: %s", binary, args[0], err, out)
	}
}

// TestVersionsAsKine makes a rolling upgrade of servers that have replaced kine, and then goes all the way back.
func TestVersionsAsKine(t *testing.T) {
	if strings.HasSuffix(*released, "20a2900") {
		t.Skip("the first release has no command kine")
	}
	t.Parallel()
	service := pg.RunService(t)
	k := asKine{kinetest.Database{URL: service.Primary.URL("postgres")}, t}
	current := launch.Binary(t, "keelson")
	k.Fill(t, 3)
	rows, err := k.Copy(t)
	assert.OK(t, err)
	wantReleased := func() {
		t.Helper()
		got, err := k.Copy(t)
		assert.OK(t, err)
		assert.Equal(t, got, rows)
		k.Query(t, "UPDATE kine SET name = name WHERE false")
	}

	old, stopOld := k.serve(*released, "/before")
	_, stopCurrent := k.serve(current, "/current")
	k.WantNoCopy(t)
	assert.Equal(t, etcdtest.Get(t, old, "/current"), "v")
	stopOld()
	_, stopOld = k.serve(*released, "/beside")
	k.WantNoCopy(t)
	stopOld()
	stopCurrent()

	k.run(current, "downgrade", "--datastore="+k.URL)
	_, stopOld = k.serve(*released, "/after")
	stopOld()

	// A dump from before the upgrade has a table named kine. To restore it in place, the operator first drops the view.
	putBack := service.Dump()
	_, stopCurrent = k.serve(current, "/undone")
	stopCurrent()
	k.Query(t, "DROP TABLE keelson_v2_kine CASCADE")
	putBack()
	_, stopCurrent = k.serve(current, "/undone")
	stopCurrent()
	k.WantNoCopy(t)

	k.run(current, "downgrade", "--datastore="+k.URL)
	k.run(*released, "kine", "release", "--endpoint="+k.URL)
	wantReleased()

	// Without a downgrade, the command of 0.6 removes the view. An older one leaves it, and this version then takes the table over again, or
	// releases it.
	for range 2 {
		_, stopCurrent = k.serve(current, "/again")
		stopCurrent()
		k.run(*released, "kine", "release", "--endpoint="+k.URL)
		if knowsView() {
			wantReleased()
		} else {
			k.WantNoCopy(t)
		}
	}
	if !knowsView() {
		k.run(current, "kine", "release", "--endpoint="+k.URL)
		wantReleased()
	}
}

// knowsView reports whether the released version is 0.6 or later. Those seal kine's table with a view.
func knowsView() bool {
	return recent() && !strings.HasSuffix(*released, "d69cb284") && !strings.HasSuffix(*released, "65f42a83")
}

package kine

import (
	"os"
	"testing"

	"github.com/keelson-io/keelson/internal/kine/takeover"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/server"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/etcdtest"
	"github.com/keelson-io/keelson/test/kit/kinetest"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/shortdir"
	"github.com/keelson-io/keelson/test/kit/testlog"
)

func TestRestoreIfEmpty(t *testing.T) {
	slow.Test(t)
	kinetest.Each(t, func(t *testing.T, d kinetest.Database) {
		place := t.TempDir()
		// start starts a server, and returns the values of kine's key and of Keelson's. It then writes Keelson's key.
		start := func(d kinetest.Database, place string) (string, error) {
			c := Config{Endpoint: d.Endpoint(), Listener: "unix://" + shortdir.New(t) + "/s", Flags: nt.RestoreIfEmptyFlags(place)}
			s, err := Start(await.Context(t), c, Program{Host: server.Environment{Logger: new(testlog.Log).Logger()}})
			if err != nil {
				return "", err
			}
			client := nt.ClientAs(t, "", s.ClientURLs()...)
			values := etcdtest.Get(t, client, "/1") + " " + etcdtest.Get(t, client, "/new")
			put, err := client.Put(await.Context(t), "/new", "w")
			assert.OK(t, err)
			nt.AwaitBackup(t, place, put.Header.Revision)
			_ = s.Close() // it may time out on a slow machine
			<-s.Done()
			return values, s.Close()
		}
		finds := func(d kinetest.Database, want string) {
			t.Helper()
			got, err := start(d, place)
			assert.OK(t, err)
			assert.Equal(t, got, want)
		}
		loseStore := func() {
			if d.File != "" {
				assert.OK(t, os.RemoveAll(d.File+takeover.Suffix))
			} else {
				d.Query(t, "DROP SCHEMA keelson CASCADE")
			}
		}
		d.Fill(t, 1)
		finds(d, "v ")

		loseStore()
		got, err := start(d, t.TempDir())
		if d.File != "" {
			// The file is current, so it is restored, and the backup is not needed.
			assert.OK(t, err)
			assert.Equal(t, got, "v w")
			assert.OK(t, command(t, d, "drop", "--yes"))
			loseStore()
			_, err = start(d, t.TempDir())
		}

		// Old or dropped rows do not replace the backup, even if that is missing.
		assert.Fails(t, err, "Restore the store from a backup")
		finds(d, "v w")

		finds(kinetest.File(t), "v w") // a new machine

		own := kinetest.File(t)
		own.Fill(t, 1)
		finds(own, "v ") // kine's own data are data
	})
}

func TestAdviceForADamagedStore(t *testing.T) {
	d := kinetest.File(t)
	c, _, stop := serve(t, "--endpoint", d.Endpoint())
	etcdtest.Create(t, c, "/a", "v")
	stop()
	dir := d.File + takeover.Suffix
	assert.OK(t, os.WriteFile(dir+"/member/keelson.db", make([]byte, 8192), 0o600))
	assert.Fails(t, command(t, d, "--listen-address=127.0.0.1:0", "--metrics-bind-address=0"), "move "+dir+" away")
	assert.OK(t, os.Rename(dir, dir+"-damaged"))
	c, _, _ = serve(t, "--endpoint", d.Endpoint())
	assert.Equal(t, etcdtest.Get(t, c, "/a"), "v")
}

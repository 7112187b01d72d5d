package kineserver

import (
	"os"
	"testing"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/etcdtest"
	"github.com/keelson-io/keelson/test/kit/kinetest"
)

func TestNightlyCopyIsRefused(t *testing.T) {
	d := kinetest.File(t)
	d.Fill(t, 1)
	c, _, stop := serve(t, "--endpoint", d.Endpoint())
	d.Query(t, "VACUUM INTO '"+d.File+".nightly'")
	etcdtest.Create(t, c, "/new", "v")
	stop()
	assert.OK(t, os.Rename(d.File+".nightly", d.File))
	assert.Fails(t, command(t, d, "--listen-address=127.0.0.1:0", "--metrics-bind-address=0"), "run: keelson kine accept --endpoint sqlite://"+d.File)
	assert.OK(t, command(t, d, "accept", "--dry-run"))
	assert.Fails(t, command(t, d, "drop", "--yes"), "was put back")
	assert.OK(t, command(t, d, "accept"))
	c, _, _ = serve(t, "--endpoint", d.Endpoint())
	assert.Equal(t, etcdtest.Get(t, c, "/new"), "v")
}

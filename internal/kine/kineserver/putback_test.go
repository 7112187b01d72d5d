package kineserver

import (
	"os"
	"testing"

	kt "github.com/keelson-io/keelson/test/kinetest"
)

func TestNightlyCopyIsRefused(t *testing.T) {
	d := kt.File(t)
	d.Fill(t, 1)
	c, _, stop := serve(t, "--endpoint", d.Endpoint())
	d.Query(t, "VACUUM INTO '"+d.File+".nightly'")
	kt.Create(t, c, "/new", "v")
	stop()
	kt.OK(t, os.Rename(d.File+".nightly", d.File))
	kt.Fails(t, command(t, d, "--listen-address=127.0.0.1:0", "--metrics-bind-address=0"), "run: keelson kine accept --endpoint sqlite://"+d.File)
	kt.OK(t, command(t, d, "accept", "--dry-run"))
	kt.Fails(t, command(t, d, "drop", "--yes"), "was put back")
	kt.OK(t, command(t, d, "accept"))
	c, _, _ = serve(t, "--endpoint", d.Endpoint())
	kt.Equal(t, kt.Get(t, c, "/new"), "v")
}

package kineserver

import (
	"os"
	"testing"

	"github.com/keelson-io/keelson/internal/kine/takeover"
	"github.com/keelson-io/keelson/internal/node/process"
	kt "github.com/keelson-io/keelson/test/kinetest"
	nt "github.com/keelson-io/keelson/test/nodetest"
)

func TestRestoreIfEmpty(t *testing.T) {
	kt.Each(t, func(t *testing.T, d kt.Database) {
		place := t.TempDir()
		// start starts a server, and returns the values of kine's key and of Keelson's. It then writes Keelson's key.
		start := func(d kt.Database, place string) (string, error) {
			c := Config{Endpoint: d.Endpoint(), Listener: "unix://" + kt.Dir(t) + "/s", Flags: nt.RestoreIfEmptyFlags(place)}
			s, err := Start(kt.Context(t), c, Program{Host: process.Host{Logger: new(kt.Log).Logger()}})
			if err != nil {
				return "", err
			}
			client := nt.ClientAs(t, "", s.ClientURLs()...)
			values := kt.Get(t, client, "/1") + " " + kt.Get(t, client, "/new")
			put, err := client.Put(kt.Context(t), "/new", "w")
			kt.OK(t, err)
			nt.AwaitBackup(t, place, put.Header.Revision)
			_ = s.Close() // it may time out on a slow machine
			<-s.Done()
			return values, s.Close()
		}
		finds := func(d kt.Database, want string) {
			t.Helper()
			got, err := start(d, place)
			kt.OK(t, err)
			kt.Equal(t, got, want)
		}
		loseStore := func() {
			if d.File != "" {
				kt.OK(t, os.RemoveAll(d.File+takeover.Suffix))
			} else {
				d.Query(t, "DROP SCHEMA keelson CASCADE")
			}
		}
		d.Fill(t, 1)
		finds(d, "v ")

		// Rows that were taken over are old. They do not replace the backup, even if that is missing.
		loseStore()
		_, err := start(d, t.TempDir())
		kt.Fails(t, err, "Restore the store from a backup")
		finds(d, "v w")

		finds(kt.File(t), "v w") // a new machine

		own := kt.File(t)
		own.Fill(t, 1)
		finds(own, "v ") // kine's own data are data
	})
}

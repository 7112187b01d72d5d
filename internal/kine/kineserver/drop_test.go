package kineserver

import (
	"bytes"
	"os"
	"path/filepath"
	"strings"
	"testing"

	kt "github.com/keelson-io/keelson/test/kinetest"
)

func command(t *testing.T, d kt.Database, args ...string) error {
	log := new(kt.Log)
	return Program{Stdout: log, Stderr: log}.Run(kt.Context(t), append(args, "--endpoint", d.Endpoint()))
}

// leftover returns the size of the space that the deleted rows still take.
func leftover(t *testing.T, d kt.Database) string {
	if d.File == "" {
		return d.Query(t, "SELECT pg_relation_size('kine')")
	}
	return d.Query(t, "PRAGMA freelist_count")
}

func TestDrop(t *testing.T) {
	kt.Each(t, func(t *testing.T, d kt.Database) {
		d.Fill(t, 500)
		d.Query(t, "UPDATE kine SET value = 'OLD SECRET', old_value = 'OLD SECRET'")
		rows := d.Rows(t)
		kt.Fails(t, command(t, d, "drop", "--yes"), "has not taken over")
		c, _, stop := serve(t, "--endpoint", d.Endpoint())
		kt.Create(t, c, "/new", "v")
		stop()
		kt.Fails(t, command(t, d, "drop"), "--yes")
		kt.Equal(t, d.Rows(t) == rows, true)

		for range 2 { // an interrupted command can be repeated
			kt.OK(t, command(t, d, "drop", "--yes"))
		}
		kt.Equal(t, d.Rows(t), "")
		kt.Equal(t, leftover(t, d), "0")
		if d.File != "" {
			for _, suffix := range []string{"", "-wal", "-journal"} {
				b, _ := os.ReadFile(d.File + suffix)
				kt.Equal(t, bytes.Contains(b, []byte("SECRET")), false)
			}
		}
		_, err := d.Try(t, "INSERT INTO kine (id) VALUES (1)")
		kt.Fails(t, err, "Keelson has taken over")

		// A start creates a missing table again. It must not forget that the rows were dropped.
		for _, statement := range []string{"SELECT 1", "DROP TABLE kine"} {
			d.Query(t, statement)
			c, _, stop = serve(t, "--endpoint", d.Endpoint())
			kt.Equal(t, kt.Get(t, c, "/1")+kt.Get(t, c, "/new"), "OLD SECRETv")
			stop()
			kt.Fails(t, command(t, d, "release"), "keelson migrate")
		}
	})
}

// The rows must stay if the store cannot replace them.
func TestDropNeedsASoundStore(t *testing.T) {
	kt.Each(t, func(t *testing.T, d kt.Database) {
		d.Fill(t, 3)
		rows := d.Rows(t)
		_, _, stop := serve(t, "--endpoint", d.Endpoint())
		stop()
		store, log := d, "keelson.log"
		if d.File != "" {
			store, log = kt.Database{File: filepath.Join(d.File+".keelson", "member", "keelson.db")}, "log"
		}
		for _, c := range []struct {
			in           kt.Database
			sql, refusal string
		}{
			{d, "UPDATE keelson_takeover SET revision = 3", "written or replaced"},
			{d, "UPDATE keelson_takeover SET revision = 99", "is older than"},
			{store, "UPDATE " + log + " SET value = meta WHERE length(value) = 1", "is damaged"},
		} {
			c.in.Query(t, c.sql)
			kt.Fails(t, command(t, d, "drop", "--yes"), c.refusal)
		}
		if d.File == "" {
			d.Query(t, "DROP SCHEMA keelson CASCADE")
		} else {
			kt.OK(t, os.RemoveAll(strings.TrimSuffix(store.File, "/member/keelson.db")))
		}
		kt.Fails(t, command(t, d, "drop", "--yes"), "is missing")
		kt.Equal(t, d.Rows(t), rows)
	})
}

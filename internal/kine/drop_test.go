package kine

import (
	"bytes"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/etcdtest"
	"github.com/keelson-io/keelson/test/kit/kinetest"
	"github.com/keelson-io/keelson/test/kit/testlog"
)

func command(t *testing.T, d kinetest.Database, args ...string) error {
	log := new(testlog.Log)
	return Program{Stdout: log, Stderr: log}.Run(await.Context(t), append(args, "--endpoint", d.Endpoint()))
}

// leftover returns the size of the space that the deleted rows still take.
func leftover(t *testing.T, d kinetest.Database) string {
	if d.File == "" {
		return d.Query(t, "SELECT pg_relation_size('keelson_v2_kine')")
	}
	return d.Query(t, "PRAGMA freelist_count")
}

func TestDrop(t *testing.T) {
	slow.Test(t)
	kinetest.Each(t, func(t *testing.T, d kinetest.Database) {
		d.Fill(t, 500)
		d.Query(t, "UPDATE kine SET value = 'OLD SECRET', old_value = 'OLD SECRET'")
		assert.Fails(t, command(t, d, "drop", "--yes"), "has not taken over")
		c, _, stop := serve(t, "--endpoint", d.Endpoint())
		etcdtest.Create(t, c, "/new", "v")
		stop()
		rows := d.Rows(t)
		assert.Fails(t, command(t, d, "drop"), "--yes")
		assert.Equal(t, d.Rows(t) == rows, true)

		for range 2 { // an interrupted command can be repeated
			assert.OK(t, command(t, d, "drop", "--yes"))
		}
		assert.Equal(t, d.Rows(t), "")
		assert.Equal(t, leftover(t, d), "0")
		if d.File != "" {
			for _, suffix := range []string{"", "-wal", "-journal"} {
				b, _ := os.ReadFile(d.File + suffix)
				assert.Equal(t, bytes.Contains(b, []byte("SECRET")), false)
			}
		}
		_, err := d.Try(t, "INSERT INTO kine (id) VALUES (1)")
		assert.Fails(t, err, "Keelson has taken over")

		// A start creates a missing table again. It must not forget that the rows were dropped.
		for _, statement := range []string{"SELECT 1", d.DropSealed()} {
			d.Query(t, statement)
			if d.File == "" {
				assert.OK(t, command(t, d, "accept"))
			}
			c, _, stop = serve(t, "--endpoint", d.Endpoint())
			assert.Equal(t, etcdtest.Get(t, c, "/1")+etcdtest.Get(t, c, "/new"), "OLD SECRETv")
			stop()
			if d.File != "" {
				assert.Fails(t, command(t, d, "release"), "keelson migrate")
			}
		}
		if d.File == "" {
			assert.Equal(t, d.Query(t, "SELECT count(dropped) FROM keelson_takeover"), "0") // the query needs the column
			assert.OK(t, command(t, d, "release"))
			assert.Equal(t, d.Query(t, "SELECT value FROM kine WHERE name IN ('/1', '/new') ORDER BY id"), "OLD SECRET|v")
		}
	})
}

// The rows must stay if the store cannot replace them.
func TestDropNeedsASoundStore(t *testing.T) {
	slow.Test(t)
	kinetest.Each(t, func(t *testing.T, d kinetest.Database) {
		d.Fill(t, 3)
		_, _, stop := serve(t, "--endpoint", d.Endpoint())
		stop()
		rows := d.Rows(t)
		type fault struct {
			in           kinetest.Database
			sql, refusal string
		}
		const spoil = "log SET value = meta WHERE length(value) = 1"
		store := kinetest.Database{File: filepath.Join(d.File+".keelson", "member", "keelson.db")}
		faults := []fault{{store, "UPDATE " + spoil, "is damaged"}}
		if d.File == "" {
			faults = []fault{
				{d, "UPDATE keelson_takeover SET revision = 3", "written or replaced"},
				{d, "UPDATE keelson_takeover SET revision = 99", "is older than"},
				{d, "UPDATE keelson." + spoil, "is damaged"},
			}
		}
		for _, c := range faults {
			c.in.Query(t, c.sql)
			assert.Fails(t, command(t, d, "drop", "--yes"), c.refusal)
		}
		if d.File == "" {
			d.Query(t, "DROP SCHEMA keelson CASCADE")
		} else {
			assert.OK(t, os.RemoveAll(strings.TrimSuffix(store.File, "/member/keelson.db")))
		}
		assert.Fails(t, command(t, d, "drop", "--yes"), "is missing")
		assert.Equal(t, d.Rows(t), rows)
	})
}

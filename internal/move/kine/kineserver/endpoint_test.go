package kineserver

import (
	"fmt"
	"log/slog"
	"net/url"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/kinetest"
)

var quiet = slog.New(slog.DiscardHandler)

// files maps each endpoint to the expected path of kine's file. An empty path means a store in memory.
var files = map[string]string{
	"":                                    "./db/state.db",
	"sqlite://":                           "./db/state.db",
	"sqlite://a.db":                       "a.db",
	"sqlite:///a b+c%20#.db?_journal=WAL": "/a b+c%20#.db",
	"sqlite://a.db?mode=memory":           "a.db",
	"sqlite://file:/a%20b+c.db?mode=rwc":  "/a b+c.db",
	"sqlite://file:a.db#x":                "a.db",
	"sqlite://file:///a.db":               "/a.db",
	"sqlite://file://localhost/a.db":      "/a.db",
	"sqlite://:memory:":                   "",
	"sqlite://file::memory:?cache=shared": "",
	"sqlite://file:a?mode=memory":         "",
	"sqlite://file:/a?vfs=memdb":          "",
	"memory://":                           "",
}

func TestSQLiteEndpoints(t *testing.T) {
	for endpoint, want := range files {
		if got, err := (Config{Endpoint: endpoint}).table(quiet); err != nil || got.File != want || got.Postgres.URL != "" {
			t.Errorf("%q: got %q, %v, want %q", endpoint, got.File, err, want)
		}
	}
}

func FuzzSQLiteFile(f *testing.F) {
	for endpoint := range files {
		f.Add(strings.TrimPrefix(endpoint, "sqlite://"))
	}
	f.Fuzz(func(t *testing.T, dsn string) {
		path, err := sqliteFile(dsn)
		switch {
		case err != nil:
		// An empty path selects a store in memory. Choosing such a store by mistake would lose all data, so the DSN must ask for it.
		case path == "":
			assert.Equal(t, strings.Contains(dsn, "mem") || strings.Contains(dsn, "%"), true)
		default:
			again, err := sqliteFile("file:" + url.PathEscape(path) + "?mode=rwc")
			assert.OK(t, err)
			assert.Equal(t, again, path)
		}
	})
}

func TestPostgresEndpoints(t *testing.T) {
	for endpoint, want := range map[string]string{
		"postgres://":                                  "postgres|postgres|localhost|kubernetes|",
		"postgresql://u:p@h:1/DB":                      "u|p|h|db|",
		"postgres://u:p@[::1]:1":                       "u|p|::1|kubernetes|",
		"postgres://u:p@h:1,i:2/d":                     "u|p|h|d|",
		"postgres://u:p@/d?host=/sockets":              "u|p|/sockets|d|",
		"postgres://u:a+b%20c%2F@d@h/d":                "u|a+b c/@d|h|d|",
		"postgres://u@h/d?password=a%2Bb+c":            "u|a+b c|h|d|",
		"postgres://u:p@h/d?options=-c+a%3Db%20-c c=d": "u|p|h|d|-c a=b -c c=d",
	} {
		table, err := Config{Endpoint: endpoint}.table(quiet)
		assert.OK(t, err)
		c, err := table.Postgres.ConnConfig()
		assert.OK(t, err)
		assert.Equal(t, strings.Join([]string{c.User, c.Password, c.Host, c.Database, c.RuntimeParams["options"]}, "|"), want)
	}
}

func TestPostgresTLSAndPool(t *testing.T) {
	cert, key := kinetest.Certificate(t)
	for query, mode := range map[string]string{"": "verify-full", "?sslmode=require": "require"} {
		table, err := ParseConfig([]string{"--endpoint=postgres://h/d" + query, "--ca-file", cert, "--cert-file", cert, "--key-file", key,
			"--datastore-max-open-connections=1", "--datastore-connection-max-lifetime=1m"}, nil).table(quiet)
		assert.OK(t, err)
		p := table.Postgres
		assert.Equal(t, p.URL, "postgres://h/d?"+url.Values{"sslmode": {mode}, "sslrootcert": {cert}, "sslcert": {cert}, "sslkey": {key}}.Encode())
		assert.Equal(t, fmt.Sprint(p.Connections, p.IdleConnections, p.Lifetime, p.IdleTime), "4 20 1m0s 2m0s")
	}
}

package kine

import (
	"fmt"
	"log/slog"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/etcdtest"
	"github.com/keelson-io/keelson/test/kit/kinetest"
	"github.com/keelson-io/keelson/test/kit/testlog"
)

var quiet = slog.New(slog.DiscardHandler)

// files maps each endpoint to the expected path of kine's file. An empty path means a store in memory.
var files = map[string]string{
	"":                                    "./db/state.db",
	"sqlite://":                           "./db/state.db",
	"sqlite://a.db":                       "a.db",
	"sqlite:///a b+c%20#.db?_journal=WAL": "/a b+c #.db",
	"sqlite://a.db?mode=memory":           "a.db",
	"sqlite://file:/a%20b+c.db?mode=rwc":  "/a b+c.db",
	"sqlite://a%2520b.db":                 "a%20b.db",
	"sqlite://a.db%3F_journal=WAL":        "a.db",
	"sqlite://file:a%2520b.db":            "a b.db",
	"sqlite://file:100%25.db":             "100%.db",
	"sqlite://file://%2Fa.db":             "/a.db",
	"sqlite://%3Amemory%3A":               "",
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

// createPaths creates the given files in a new working directory. A name that ends in a slash is a directory, and "a -> b" is a symlink.
func createPaths(t *testing.T, names []string) {
	t.Chdir(t.TempDir())
	for _, entry := range names {
		name, target, isLink := strings.Cut(entry, " -> ")
		assert.OK(t, os.MkdirAll(filepath.Dir(name), 0o700))
		switch {
		case isLink:
			assert.OK(t, os.Symlink(target, name))
		case !strings.HasSuffix(name, "/"):
			assert.OK(t, os.WriteFile(name, nil, 0o600))
		}
	}
}

func TestEscapedEndpoints(t *testing.T) {
	const written, decoded, stray, store = "a%20b/s", "a b/s", "100%/s", ".keelson/"
	for name, c := range map[string]struct {
		dsn   string
		paths []string
		file  string // "" if the endpoint is refused
		says  string // in the log or the error
	}{
		"no data":                     {written, nil, decoded, "are decoded"},
		"an empty directory":          {written, []string{"a%20b/"}, decoded, "are decoded"},
		"a file for the directory":    {written, []string{"a%20b"}, decoded, "are decoded"},
		"after kine 0.18":             {written, []string{decoded}, decoded, "are decoded"},
		"after kine 0.17":             {written, []string{written}, written, "is not decoded"},
		"after Keelson 0.5":           {written, []string{written, written + store}, written, "is not decoded"},
		"a store without its file":    {written, []string{written + store}, written, "is not decoded"},
		"0.5 missed kine 0.18's file": {written, []string{written, written + store, decoded}, written, `ignored="a b/s"`},
		"kine 0.17 ran afterwards":    {written, []string{written, decoded, decoded + store}, decoded, "ignored=a%20b/s"},
		"a store behind a symlink":    {written, []string{"t", "t" + store, written + " -> ../t", decoded}, written, `ignored="a b/s"`},
		"two files":                   {written, []string{written, decoded}, "", "both have data"},
		"two stores":                  {written, []string{written, written + store, decoded, decoded + store}, "", "both have data"},
		"two names of one file":       {written, []string{decoded, "a%20b -> a b"}, decoded, "are decoded"},
		"two names of one store":      {written, []string{decoded, decoded + store, "a%20b -> a b"}, decoded, "are decoded"},
		"an unreadable path":          {written, []string{decoded, "a%20b -> a%20b"}, "", "look for the data"},
		"the advice to write %25":     {"a%2520b/s", []string{written, decoded}, written, "are decoded"},
		"a stray %":                   {stray, nil, stray, "as it is written"},
		"a stray % after kine 0.18":   {stray, []string{defaultFile}, "", "that file exists"},
		"a stray % after both kines":  {stray, []string{stray, defaultFile}, "", "that file exists"},
		"a stray % after Keelson 0.5": {stray, []string{stray, stray + store, defaultFile}, stray, "as it is written"},
	} {
		t.Run(name, func(t *testing.T) {
			createPaths(t, c.paths)
			var log testlog.Log
			got, err := Config{Endpoint: "sqlite://" + c.dsn}.table(slog.New(slog.NewTextHandler(&log, nil)))
			if c.file == "" {
				assert.Fails(t, err, c.says)
				return
			}
			assert.OK(t, err)
			assert.Equal(t, got.File, c.file)
			assert.OK(t, log.Has(c.says))
		})
	}
}

func TestEscapedEndpointFindsTheKeys(t *testing.T) {
	for _, first := range []string{"a b", "a%2520b"} { // the directories "a b" and "a%20b"
		t.Chdir(t.TempDir())
		client, _, stop := serve(t, "--endpoint=sqlite://"+first+"/state.db")
		etcdtest.Create(t, client, "/a", "v")
		stop()
		client, _, stop = serve(t, "--endpoint=sqlite://a%20b/state.db")
		assert.Equal(t, etcdtest.Get(t, client, "/a"), "v")
		stop()
	}
}

func TestDecodeListener(t *testing.T) {
	createPaths(t, []string{"new dir/", "old%20dir/", "both dirs/", "both%20dirs/"})
	for address, want := range map[string]string{
		"unix://new%20dir/s":      "unix://new dir/s",
		"unixs://new%20dir/s":     "unixs://new dir/s",
		"unix://old%20dir/s":      "unix://old%20dir/s",
		"unix://both%20dirs/s":    "unix://both dirs/s",
		"unix://a%2520b":          "unix://a%20b",
		"unix://100%":             "unix://100%",
		"tcp://[fe80::1%12]:2379": "tcp://[fe80::1%12]:2379",
	} {
		args := []string{"--listen-address=" + address}
		c := newCommandLine()
		assert.OK(t, c.parse(args, nil))
		assert.Equal(t, c.Listener, want)
		assert.Equal(t, ParseConfig(args, nil).Listener, address) // or endpoint.Listen would decode it a second time
	}
}

func TestPostgresURLEscapedTwice(t *testing.T) {
	for password, warns := range map[string]bool{"SECRET%252F": true, "SECRET%2F": false, "SECRET%25": false} {
		var log testlog.Log
		_, err := Config{Endpoint: "postgres://u:" + password + "@h/d"}.table(slog.New(slog.NewTextHandler(&log, nil)))
		assert.OK(t, err)
		assert.Equal(t, log.Has("escaped twice") == nil, warns)
		assert.Equal(t, strings.Contains(log.String(), "SECRET"), false)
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

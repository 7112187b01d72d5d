// Package kinetest has fixtures for testing Keelson as a replacement for kine: databases and a certificate.
// Each fixture is cleaned up when its test ends.
package kinetest

import (
	"crypto/ed25519"
	"database/sql"
	"fmt"
	"path/filepath"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/drivers/postgres/pgclient"
	"github.com/keelson-io/keelson/internal/kine/kinetable"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/launch"
	"github.com/keelson-io/keelson/test/kit/pg"
	"github.com/keelson-io/keelson/test/kit/shortdir"
	"github.com/keelson-io/keelson/test/kit/testcert"
)

// Database is the location of an SQLite or Postgres database that can hold kine's table. Either File or URL is set.
type Database struct{ File, URL string }

// File returns the location of an SQLite database whose file does not exist yet.
func File(t testing.TB) Database { return Database{File: filepath.Join(shortdir.New(t), "state.db")} }

// Each runs a test on an empty database of each kind. It marks t as parallel.
func Each(t *testing.T, test func(*testing.T, Database)) {
	t.Parallel()
	t.Run("sqlite", func(t *testing.T) { test(t, File(t)) })
	t.Run("postgres", func(t *testing.T) { test(t, Database{URL: pg.Run(t, pg.Options{}).URL("postgres")}) })
}

// Endpoint returns the value for --endpoint.
func (d Database) Endpoint() string {
	if d.File == "" {
		return launch.KineEndpoint(d.URL)
	}
	return "sqlite://" + d.File + "?_journal=WAL&_busy_timeout=30000&_txlock=immediate"
}

// Fill creates kine's table with the keys /1 to /n. Key /i has the value "v" and the revision i+1.
func (d Database) Fill(t testing.TB, n int) {
	t.Helper()
	dialect := kinetable.SQLite
	if d.File == "" {
		dialect = kinetable.Postgres
	}
	assert.OK(t, kinetable.Fill(await.Context(t), dialect, d.File+d.URL, func(add func(*kinetable.Change) error) error {
		err := add(&kinetable.Change{ID: 1, Name: kinetable.CompactName, Created: true})
		for i := 1; i <= n && err == nil; i++ {
			err = add(&kinetable.Change{ID: int64(i + 1), Name: fmt.Sprint("/", i), Created: true, Value: []byte("v")})
		}
		return err
	}))
	if d.File != "" {
		d.Query(t, "PRAGMA journal_mode = WAL")
	}
}

// Try runs a statement and returns its rows as text.
// It disconnects afterwards, because Keelson would mistake an open connection for a running kine.
func (d Database) Try(t testing.TB, query string) (string, error) {
	var db *sql.DB
	if d.File == "" {
		config, _, err := pgclient.Parse(d.URL)
		assert.OK(t, err)
		db, err = pgclient.OpenDB(d.URL, config)
		assert.OK(t, err)
	} else {
		var err error
		db, err = sql.Open("sqlite3", d.File)
		assert.OK(t, err)
	}
	defer db.Close()
	rows, err := db.QueryContext(await.Context(t), query)
	if err != nil {
		return "", err
	}
	defer rows.Close()
	var all []string
	for names, _ := rows.Columns(); rows.Next(); {
		row := make([]any, len(names))
		for i := range row {
			row[i] = new(sql.NullString)
		}
		assert.OK(t, rows.Scan(row...))
		for _, cell := range row {
			all = append(all, cell.(*sql.NullString).String)
		}
	}
	return strings.Join(all, "|"), rows.Err()
}

// Query is like Try, but ends the test on an error.
func (d Database) Query(t testing.TB, query string) string {
	t.Helper()
	text, err := d.Try(t, query)
	assert.OK(t, err)
	return text
}

// Rows returns all rows of kine's table as text.
func (d Database) Rows(t testing.TB) string { return d.Query(t, "SELECT * FROM kine ORDER BY id") }

// Certificate writes a self-signed certificate for use as server, client and CA. It returns the paths of the certificate and the key.
func Certificate(t testing.TB) (cert, key string) {
	_, private, err := ed25519.GenerateKey(nil)
	assert.OK(t, err)
	c := testcert.SelfSigned("test", testcert.Key(private), testcert.Hosts("kine.sock", "keelson.sock", "127.0.0.1"))
	path := filepath.Join(shortdir.New(t), "test")
	assert.OK(t, c.Write(path))
	return path + ".crt", path + ".key"
}

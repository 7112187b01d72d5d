// Package kinetest has fixtures for testing Keelson as a replacement for kine: databases, clients, certificates and logs.
// Each fixture is cleaned up when its test ends.
package kinetest

import (
	"context"
	"crypto/ed25519"
	"database/sql"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"github.com/keelson-io/keelson/internal/kine/kinetable"
	"github.com/keelson-io/keelson/internal/storage/pgclient"
	"github.com/keelson-io/keelson/test/pg"
	"github.com/keelson-io/keelson/test/testcert"
)

// OK ends the test if err is not nil.
func OK(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// Fails checks that err contains text.
func Fails(t testing.TB, err error, text string) {
	t.Helper()
	if err == nil || !strings.Contains(err.Error(), text) {
		t.Errorf("got the error %v, want one with %q", err, text)
	}
}

// Equal reports a test error if got != want.
func Equal[T comparable](t testing.TB, got, want T) {
	t.Helper()
	if got != want {
		t.Errorf("got %v, want %v", got, want)
	}
}

// Context returns a context with a timeout of one minute, so that no call hangs forever.
func Context(t testing.TB) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	t.Cleanup(cancel)
	return ctx
}

// Dir creates a temporary directory. Its path is short, because the length of a Unix socket's path is limited.
func Dir(t testing.TB) string {
	dir, err := os.MkdirTemp("", "k")
	OK(t, err)
	t.Cleanup(func() { os.RemoveAll(dir) })
	return dir
}

// Database is the location of an SQLite or Postgres database that can hold kine's table. Either File or URL is set.
type Database struct{ File, URL string }

// File returns the location of an SQLite database whose file does not exist yet.
func File(t testing.TB) Database { return Database{File: filepath.Join(Dir(t), "state.db")} }

// Each runs a test on an empty database of each kind. It marks t as parallel.
func Each(t *testing.T, test func(*testing.T, Database)) {
	t.Parallel()
	t.Run("sqlite", func(t *testing.T) { test(t, File(t)) })
	t.Run("postgres", func(t *testing.T) { test(t, Database{URL: pg.Run(t, pg.Options{}).URL("postgres")}) })
}

// Endpoint returns the value for --endpoint.
func (d Database) Endpoint() string {
	if d.File == "" {
		return d.URL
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
	OK(t, kinetable.Fill(Context(t), dialect, d.File+d.URL, func(add func(*kinetable.Change) error) error {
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
		OK(t, err)
		db, err = pgclient.OpenDB(d.URL, config)
		OK(t, err)
	} else {
		var err error
		db, err = sql.Open("sqlite3", d.File)
		OK(t, err)
	}
	defer db.Close()
	rows, err := db.QueryContext(Context(t), query)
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
		OK(t, rows.Scan(row...))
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
	OK(t, err)
	return text
}

// Rows returns all rows of kine's table as text.
func (d Database) Rows(t testing.TB) string { return d.Query(t, "SELECT * FROM kine ORDER BY id") }

// Client returns a client that logs nothing.
func Client(t testing.TB, config clientv3.Config) *clientv3.Client {
	config.Logger = zap.NewNop()
	c, err := clientv3.New(config)
	OK(t, err)
	t.Cleanup(func() { c.Close() })
	return c
}

// Create creates a key and returns the revision. It uses the only form of transaction that kine accepts for this.
func Create(t testing.TB, c *clientv3.Client, key, value string, opts ...clientv3.OpOption) int64 {
	t.Helper()
	r, err := c.Txn(Context(t)).If(clientv3.Compare(clientv3.ModRevision(key), "=", 0)).Then(clientv3.OpPut(key, value, opts...)).Commit()
	OK(t, err)
	Equal(t, r.Succeeded, true)
	return r.Header.Revision
}

// Get returns the value of a key, or "" if it is missing.
func Get(t testing.TB, c *clientv3.Client, key string) string {
	t.Helper()
	r, err := c.Get(Context(t), key)
	OK(t, err)
	if len(r.Kvs) == 0 {
		return ""
	}
	return string(r.Kvs[0].Value)
}

// Certificate writes a self-signed certificate for use as server, client and CA. It returns the paths of the certificate and the key.
func Certificate(t testing.TB) (cert, key string) {
	_, private, err := ed25519.GenerateKey(nil)
	OK(t, err)
	c := testcert.SelfSigned("test", testcert.Key(private), testcert.Hosts("kine.sock", "keelson.sock", "127.0.0.1"))
	path := filepath.Join(Dir(t), "test")
	OK(t, c.Write(path))
	return path + ".crt", path + ".key"
}

// Log collects output. It is safe for concurrent use.
type Log struct {
	mu   sync.Mutex
	text strings.Builder
}

func (l *Log) Write(b []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.Write(b)
}

func (l *Log) String() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.String()
}

// Logger returns a logger that writes to l.
func (l *Log) Logger() *slog.Logger { return slog.New(slog.NewTextHandler(l, nil)) }

// Has returns an error unless the log contains text.
func (l *Log) Has(text string) error {
	if all := l.String(); !strings.Contains(all, text) {
		return fmt.Errorf("the log lacks %q:\n%s", text, all)
	}
	return nil
}

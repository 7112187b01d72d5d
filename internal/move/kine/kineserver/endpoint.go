package kineserver

import (
	"cmp"
	"errors"
	"fmt"
	"log/slog"
	"net/url"
	"slices"
	"strings"

	"github.com/keelson-io/keelson/drivers/postgres"
	"github.com/keelson-io/keelson/internal/move/kine/kinetable"
	"github.com/keelson-io/keelson/internal/move/kine/takeover"
)

// kine's defaults.
const (
	defaultFile     = "./db/state.db"
	defaultPostgres = "postgres:postgres@localhost/"
)

// minConnections is the smallest connection pool that the Postgres driver works with.
const minConnections = 4

func (c Config) hasScheme(schemes ...string) bool {
	scheme, _, ok := strings.Cut(c.Endpoint, "://")
	return ok && slices.Contains(schemes, strings.ToLower(scheme))
}

// Remote reports whether Endpoint is the URL of an etcd server.
func (c Config) Remote() bool { return c.hasScheme("http", "https", "unix", "unixs") }

// Shared reports whether Endpoint names a Postgres database.
func (c Config) Shared() bool { return c.hasScheme("postgres", "postgresql") }

// table returns the location of kine's table. For a store in memory, the result has neither a file nor a URL. Errors do not show the
// endpoint, which may contain a password.
func (c Config) table(logger *slog.Logger) (t takeover.Options, err error) {
	t.Logger = logger
	_, rest, _ := strings.Cut(c.Endpoint, "://")
	switch {
	case c.Endpoint == "", c.hasScheme("sqlite"):
		t.File, err = sqliteFile(cmp.Or(rest, defaultFile))
	case c.Shared():
		pool := c.ConnectionPoolConfig
		if pool.MaxOpen > 0 && pool.MaxOpen < minConnections {
			logger.Warn("--datastore-max-open-connections is raised to the minimum", "connections", minConnections)
			pool.MaxOpen = minConnections
		}
		t.Postgres = postgres.Options{
			Connections: max(pool.MaxOpen, 0), IdleConnections: max(pool.MaxIdle, 0),
			Lifetime: max(pool.MaxLifetime, 0), IdleTime: max(pool.MaxIdleTime, 0), PollListening: max(c.PollInterval, 0),
			SearchPath: postgres.CheckNothing, // the takeover chooses the store by the search path
		}
		t.Postgres.URL, err = c.postgresURL(cmp.Or(rest, defaultPostgres))
	case c.hasScheme("memory"):
	case c.hasScheme("mysql"):
		err = errors.New("MySQL is not supported. Move the data with: keelson migrate --from kine+mysql://… --to postgres://… Then use that database as --endpoint")
	case c.hasScheme("nats", "jetstream", "t4", "split"):
		err = errors.New("NATS, t4 and split are not supported. Copy the keys from the running kine: see \"Other databases\" in docs/advanced/kine.md")
	case c.hasScheme("litestream"):
		err = errors.New("litestream:// is not supported, because Litestream would copy only kine's old file. Use sqlite:// and KEELSON_BACKUP_SCHEDULE")
	case c.Remote():
		err = errors.New("--endpoint names an etcd, so there is nothing to serve: give that URL to the clients")
	default:
		err = errors.New("--endpoint must begin with sqlite://, postgres:// or memory://")
	}
	return t, err
}

// sqliteFile extracts the file path from a go-sqlite3 DSN. It returns "" for an in-memory database. Percent escapes and the
// parameter "mode" apply only if the DSN begins with "file:".
func sqliteFile(dsn string) (path string, err error) {
	path, query, _ := strings.Cut(dsn, "?")
	if uri, ok := strings.CutPrefix(path, "file:"); ok {
		if params, _ := url.ParseQuery(query); params.Get("mode") == "memory" || params.Get("vfs") == "memdb" {
			return "", nil
		}
		if after, ok := strings.CutPrefix(uri, "//"); ok {
			if uri = strings.TrimPrefix(after, "localhost"); !strings.HasPrefix(uri, "/") {
				return "", errors.New("--endpoint: an absolute path must follow file://")
			}
		}
		uri, _, _ = strings.Cut(uri, "#")
		if path, err = url.PathUnescape(uri); err != nil {
			return "", fmt.Errorf("--endpoint: %w", err)
		}
	}
	switch path {
	case "":
		return "", errors.New("--endpoint has no path")
	case ":memory:":
		return "", nil
	}
	return path, nil
}

// postgresURL returns the database URL with the TLS files added as parameters. As in kine, parameters that are already in the URL
// take precedence, and adding a file turns on sslmode=verify-full.
func (c Config) postgresURL(rest string) (string, error) {
	u, err := url.Parse("postgres://" + rest)
	if err != nil {
		return "", kinetable.ErrURL
	}
	params, err := url.ParseQuery(u.RawQuery)
	if err != nil {
		return "", kinetable.ErrURL
	}
	t := c.BackendTLSConfig
	for name, file := range map[string]string{"sslrootcert": t.CAFile, "sslcert": t.CertFile, "sslkey": t.KeyFile} {
		if file != "" && !params.Has(name) {
			params.Set(name, file)
			params.Set("sslmode", cmp.Or(params.Get("sslmode"), "verify-full"))
		}
	}
	u.RawQuery = strings.ReplaceAll(params.Encode(), "+", "%20") // libpq does not decode "+" as a space
	return kinetable.PostgresURL(u.String())
}

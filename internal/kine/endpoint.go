package kine

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"net/url"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"

	"github.com/keelson-io/keelson/drivers/postgres"
	"github.com/keelson-io/keelson/internal/kine/kinetable"
	"github.com/keelson-io/keelson/internal/kine/takeover"
)

// escapedTwice matches a percent escape whose own percent sign is escaped.
var escapedTwice = regexp.MustCompile(`%25[[:xdigit:]]{2}`)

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
		t.File, err = chooseFile(cmp.Or(rest, defaultFile), logger)
	case c.Shared():
		// kine 0.18 decodes this URL twice. Doing the same would break URLs that work today, such as one with %2F in its password.
		if escapedTwice.MatchString(rest) {
			logger.Warn("--endpoint seems to be escaped twice, as kine 0.18 needs it. Keelson decodes a Postgres URL once: write %2F, not %252F")
		}
		pool := c.ConnectionPoolConfig
		if pool.MaxOpen > 0 && pool.MaxOpen < minConnections {
			logger.Warn("--datastore-max-open-connections is raised to the minimum", "connections", minConnections)
			pool.MaxOpen = minConnections
		}
		t.Postgres = postgres.Options{
			Connections: max(pool.MaxOpen, 0), IdleConnections: max(pool.MaxIdle, 0),
			Lifetime: max(pool.MaxLifetime, 0), IdleTime: max(pool.MaxIdleTime, 0), PollListening: max(c.PollInterval, 0),
			AnySearchPath: true, // the takeover chooses the store by the search path
		}
		t.Postgres.URL, err = c.postgresURL(cmp.Or(rest, defaultPostgres))
	case c.hasScheme("memory"):
	case c.hasScheme("mysql"):
		err = errors.New("MySQL is not supported. Move the data with: keelson migrate --from kine+mysql://… --to postgres://… Then use that database as --endpoint")
	case c.hasScheme("nats", "jetstream", "t4", "split"):
		err = errors.New("NATS, t4 and split are not supported. Copy the keys from the running kine: see \"Other databases\" in docs/advanced/kine.md")
	case c.hasScheme("litestream"):
		err = errors.New("litestream:// is not supported. Use sqlite://, and run Litestream as a process of its own")
	case c.Remote():
		err = errors.New("--endpoint names an etcd, so there is nothing to serve: give that URL to the clients")
	default:
		err = errors.New("--endpoint must begin with sqlite://, postgres:// or memory://")
	}
	return t, err
}

// chooseFile returns the path of kine's file, or "" for a store in memory. dsn is the part of the endpoint after "sqlite://".
//
// kine 0.18 decodes percent escapes in dsn. Older versions of kine and of Keelson use it as it is written. So one endpoint can name
// two files, and either may have the data. The path with the higher rank is used. If neither has data, the decoded path is used.
func chooseFile(dsn string, logger *slog.Logger) (string, error) {
	written, writtenErr := sqliteFile(dsn)
	unescaped, err := url.PathUnescape(dsn)
	if err != nil && writtenErr == nil {
		return written, checkStrayPercent(written, logger)
	}
	decoded, err := sqliteFile(unescaped)
	switch {
	case err != nil, decoded == written:
		return written, writtenErr
	case writtenErr != nil:
		return decoded, nil
	}
	w, writtenErr := findData(written)
	d, decodedErr := findData(decoded)
	switch err := errors.Join(writtenErr, decodedErr); {
	case err != nil:
		return "", err
	case w.rank == noData, w.rank == d.rank && os.SameFile(w.info, d.info):
		logger.Info("the percent escapes in --endpoint are decoded, as in kine 0.18", "file", decoded)
		return decoded, nil
	case d.rank == noData:
		logger.Warn("--endpoint is not decoded, because its undecoded path has data. kine 0.18 would use another file: write each % as %25",
			"file", written, "decoded", decoded)
		return written, nil
	case w.rank == d.rank:
		return "", fmt.Errorf("--endpoint names %q in kine 0.18, and %q in older versions, and both have data. "+
			"Move away the file that you do not need, and its directory with the suffix %s if it has one", decoded, written, takeover.Suffix)
	}
	used, ignored := written, decoded
	if d.rank > w.rank {
		used, ignored = decoded, written
	}
	logger.Warn("--endpoint names two files, with and without decoding its percent escapes. Keelson stays with the file that it has taken over, "+
		"and ignores the data in the other", "file", used, "ignored", ignored)
	return used, nil
}

// checkStrayPercent checks an endpoint that cannot be decoded, and whose path is written. kine 0.18 ignores such an endpoint, and uses
// its default file. That file may have this cluster's data or another's, so only the user can choose.
func checkStrayPercent(written string, logger *slog.Logger) error {
	const stray = "--endpoint has a % that begins no escape, so kine 0.18 uses " + defaultFile + " instead"
	w, err := findData(written)
	if err != nil {
		return err
	}
	if _, err := os.Stat(defaultFile); err == nil && w.rank != keelsonStore {
		return errors.New(stray + ", and that file exists. Name it in --endpoint, or write each % as %25 to use your own path")
	}
	logger.Warn(stray+". Keelson uses the path as it is written. Write each % as %25", "file", written)
	return nil
}

// The ranks of a path. A higher rank is stronger evidence that the path is in use.
const (
	noData       = iota
	kineFile     // only kine's file exists
	keelsonStore // Keelson has taken the file over
)

// pathData says what exists at a path of kine's file.
type pathData struct {
	rank int
	info fs.FileInfo // of the file or the directory that gave the rank
}

func findData(path string) (pathData, error) {
	if path == "" {
		return pathData{}, nil
	}
	if target, err := filepath.EvalSymlinks(path); err == nil { // the store is beside the target
		path = target
	}
	if info, err := os.Stat(path + takeover.Suffix); err == nil {
		return pathData{keelsonStore, info}, nil
	}
	switch info, err := os.Stat(path); {
	case err == nil:
		return pathData{kineFile, info}, nil
	case errors.Is(err, fs.ErrNotExist), errors.Is(err, syscall.ENOTDIR), errors.Is(err, syscall.ENAMETOOLONG):
		return pathData{}, nil
	default:
		return pathData{}, fmt.Errorf("look for the data of --endpoint: %w", err)
	}
}

// DecodeListener decodes percent escapes in the path of a Unix socket, as kine 0.18 does. It returns the address unchanged if only the
// undecoded directory exists, because older versions listened there.
func DecodeListener(address string) string {
	scheme, written, _ := strings.Cut(address, "://")
	decoded, err := url.PathUnescape(written)
	if err != nil || decoded == written || scheme != "unix" && scheme != "unixs" {
		return address
	}
	hasDirectory := func(path string) bool {
		_, err := os.Stat(filepath.Dir(path))
		return err == nil
	}
	if hasDirectory(written) && !hasDirectory(decoded) {
		return address
	}
	return scheme + "://" + decoded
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

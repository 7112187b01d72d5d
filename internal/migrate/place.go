package migrate

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"syscall"

	"github.com/go-sql-driver/mysql"

	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/drivers/postgres/pgclient"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/internal/kine/kinetable"
)

// Kind is the type of a Place.
type Kind int

const (
	// Endpoint is a running etcd or Keelson.
	Endpoint Kind = iota + 1
	// EtcdDir is the data directory of an etcd that was stopped.
	EtcdDir
	// Snapshot is an etcd database file: the output of etcdctl snapshot save, or a member's database.
	Snapshot
	// KeelsonDir is the data directory of a Keelson server that is not running.
	KeelsonDir
	// Datastore is a Keelson log in Postgres.
	Datastore
	// Kine is kine's table.
	Kine
	// HostedStore is a store of "keelson host", by its name. It can only be a target.
	HostedStore
	// Backup is a directory with backups, or an s3:// URL. It can only be a source, and needs Options.OpenBackup.
	Backup
)

// Place is the location of a source or a target.
type Place struct {
	Kind Kind
	// Where is a path, a URL or a MySQL DSN. It may contain a password, so use String for output.
	Where string
	// Dialect is the type of kine's database.
	Dialect kinetable.Dialect
	// Log is the name of a Datastore's log. Empty means the default name.
	Log string
	// PasswordFile names a file with the database's password. A final newline is ignored. The file overrides a password in Where.
	PasswordFile string
}

// ErrPlace means that a string is not a valid store location.
var ErrPlace = errors.New("not a store")

func noPlace(format string, args ...any) error {
	return fmt.Errorf("%w: %s", ErrPlace, fmt.Sprintf(format, args...))
}

// ParseSource parses the location of an existing store. For a path it detects the kind from the files.
func ParseSource(text string) (Place, error) {
	p, path, err := parseScheme(text)
	switch {
	case err != nil:
		return Place{}, err
	case p.Kind == 0 || p.Kind == KeelsonDir:
		p, err := detect(path)
		if errors.Is(err, fs.ErrNotExist) && strings.Contains(text, "@") {
			// The text may be a DSN with a password, so the error does not show the text.
			return Place{}, noPlace("there is no such file, and the form is unknown: kine's database is kine+postgres://… or kine+mysql://…, Keelson's is postgres://…")
		}
		if errors.Is(err, fs.ErrNotExist) && strings.HasPrefix(text, "store:") {
			return Place{}, noPlace("%s can only be written to: to read a hosted store, give the host's URL and a certificate of the store's clients", text)
		}
		if _, port, split := net.SplitHostPort(text); errors.Is(err, fs.ErrNotExist) && text == path && split == nil && port != "" {
			err = noPlace("there is no file %q; for a running server, give its URL, http://%s or https://%s", text, text, text)
		}
		return p, err
	case p.Kind == Snapshot || p.Kind == Kine && p.Dialect == kinetable.SQLite:
		if _, err := os.Stat(path); err != nil {
			return Place{}, err
		}
	}
	return p, nil
}

// ParseTarget parses the location of a new store. The text must begin with a scheme, such as "dir:".
func ParseTarget(text string) (Place, error) {
	if name, ok := strings.CutPrefix(text, "store:"); ok {
		return Place{Kind: HostedStore, Where: name}, nil
	}
	p, _, err := parseScheme(text)
	if p.Kind == Backup {
		return Place{}, noPlace("%s can only be read: keelson backup writes to a bucket", destination.OnlyScheme(text))
	}
	if err == nil && p.Kind == 0 {
		if strings.Contains(text, "@") {
			text = "PATH" // the text may contain a password
		}
		err = noPlace("%s does not say what to create: dir:%s is a Keelson data directory, snapshot:%s an etcd snapshot, kine+sqlite:%s a kine database, store:%s a store of a host", text, text, text, text, text)
	}
	return p, err
}

// parseScheme parses text by its scheme, and also returns the file path, if any. Without a scheme p.Kind is 0.
func parseScheme(text string) (p Place, path string, err error) {
	before, rest, ok := strings.Cut(text, ":")
	if !ok {
		before = ""
	}
	switch before {
	case "unix", "unixs":
		if strings.HasPrefix(rest, "//") {
			return Place{Kind: Endpoint, Where: text}, "", nil
		}
	case "http", "https":
		if strings.Contains(rest, "@") {
			return p, "", noPlace("give the user with --user, not in the server's URL")
		}
		return Place{Kind: Endpoint, Where: text}, "", nil
	case "postgres", "postgresql":
		p, err = datastorePlace(text)
		return p, "", err
	case "dir":
		return Place{Kind: KeelsonDir, Where: rest}, rest, nonEmpty(rest, text)
	case "snapshot", "file":
		rest = strings.TrimPrefix(rest, "//")
		return Place{Kind: Snapshot, Where: rest}, rest, nonEmpty(rest, text)
	case "kine+sqlite":
		path, _, _ = strings.Cut(strings.TrimPrefix(rest, "//"), "?")
		return Place{Kind: Kine, Dialect: kinetable.SQLite, Where: path}, path, nonEmpty(path, text)
	case "kine+postgres", "kine+postgresql":
		return Place{Kind: Kine, Dialect: kinetable.Postgres, Where: strings.TrimPrefix(text, "kine+")}, "", nil
	case "kine+mysql":
		return Place{Kind: Kine, Dialect: kinetable.MySQL, Where: strings.TrimPrefix(rest, "//")}, "", nil
	case "sqlite", "mysql", "keelson+postgres":
		return p, "", noPlace("%s:… is unknown: kine's database is kine+%s:…, Keelson's is postgres://… or dir:PATH", before, strings.TrimPrefix(before, "keelson+"))
	}
	if destination.IsURL(text) {
		return Place{Kind: Backup, Where: text}, "", source.CheckName(text)
	}
	if strings.HasPrefix(rest, "//") {
		return p, "", noPlace("%s://… is unknown: use http, https, unix, unixs, s3, postgres, kine+sqlite, kine+postgres or kine+mysql, or dir:PATH or snapshot:PATH", before)
	}
	return p, text, nonEmpty(text, text)
}

func nonEmpty(path, text string) error {
	if path == "" {
		return noPlace("%q has no path", text)
	}
	return nil
}

// datastorePlace parses a --datastore URL. The URL's query parameter datastore-name holds the name of the log.
func datastorePlace(text string) (Place, error) {
	u, err := url.Parse(text)
	if err != nil {
		return Place{}, noPlace("the URL of the database cannot be read") // err would show the password
	}
	p := Place{Kind: Datastore, Log: u.Query().Get("datastore-name")}
	u.RawQuery = pgclient.WithoutParam(u.RawQuery, "datastore-name")
	p.Where = u.String()
	return p, nil
}

// detect finds out which kind of store is at path.
func detect(path string) (Place, error) {
	info, err := os.Stat(path)
	if err != nil {
		return Place{}, err
	}
	if !info.IsDir() {
		return detectFile(path)
	}
	p := Place{Where: path}
	for name, kind := range map[string]Kind{keelsonFile: KeelsonDir, etcdDatabase: EtcdDir} {
		switch _, err := os.Stat(filepath.Join(path, name)); {
		case err == nil && p.Kind != 0:
			return Place{}, noPlace("%s has both Keelson's %s and etcd's %s: move one of them away", path, keelsonFile, etcdDatabase)
		case err == nil:
			p.Kind = kind
		// Stat of etcd's member/snap/db returns ENOTDIR in a Keelson directory, because member/snap is a regular file there.
		case !errors.Is(err, fs.ErrNotExist) && !errors.Is(err, syscall.ENOTDIR):
			return Place{}, err
		}
	}
	if err := datadir.CheckNotHost(path); p.Kind == 0 && err != nil {
		return Place{}, noPlace("%v", err)
	}
	if p.Kind == 0 && source.IsBackup(path) {
		p.Kind = Backup
	}
	if p.Kind == 0 {
		return Place{}, noPlace("%s is not a data directory: it has neither Keelson's %s nor etcd's %s", path, keelsonFile, etcdDatabase)
	}
	return p, nil
}

var (
	keelsonFile  = datadir.Database.In("")
	etcdDatabase = filepath.Join("member", "snap", "db")
	etcdWAL      = filepath.Join("member", "wal")
)

func detectFile(path string) (Place, error) {
	f, err := os.Open(path)
	if err != nil {
		return Place{}, err
	}
	defer f.Close()
	head := make([]byte, 16)
	if _, err := io.ReadFull(f, head); err == nil && bytes.Equal(head, []byte("SQLite format 3\x00")) {
		if filepath.Base(path) == filepath.Base(keelsonFile) {
			return Place{}, noPlace("%s belongs to Keelson: give its data directory instead", path)
		}
		return Place{Kind: Kine, Dialect: kinetable.SQLite, Where: path}, nil
	}
	return Place{Kind: Snapshot, Where: path}, nil
}

// String names the place, without passwords.
func (p Place) String() string {
	switch p.Kind {
	case Endpoint:
		return p.Where
	case EtcdDir:
		return "the etcd data directory " + p.Where
	case Snapshot:
		return "the etcd snapshot " + p.Where
	case KeelsonDir:
		return "the Keelson data directory " + p.Where
	case Datastore:
		return "the Keelson log in " + describeURL(p.Where)
	case Backup:
		return "the backup " + p.Where
	case HostedStore:
		return "the store " + p.Where
	case Kine:
		if p.Dialect == kinetable.SQLite {
			return "the kine database " + p.Where
		}
		return "the kine table in " + describeKine(p.Dialect, p.Where)
	}
	return "nowhere"
}

// Database reports whether the place is on a database server, which may need a password.
func (p Place) Database() bool {
	return p.Kind == Datastore || p.Kind == Kine && p.Dialect != kinetable.SQLite
}

// source returns the connection string for kine's database, with the password from PasswordFile.
func (p Place) source() (string, error) {
	source := p.Where
	if p.PasswordFile != "" {
		password, err := human.ReadPassword(p.PasswordFile)
		if err != nil {
			return "", fmt.Errorf("read the password of %v: %w", p, err)
		}
		if source, err = withPassword(p.Dialect, source, password); err != nil {
			return "", err
		}
	}
	if p.Dialect == kinetable.MySQL {
		return mysqlDSN(source)
	}
	return source, nil
}

// openKine opens kine's database for reading.
func (p Place) openKine(ctx context.Context) (*kinetable.DB, error) {
	source, err := p.source()
	if err != nil {
		return nil, err
	}
	return kinetable.Open(ctx, p.Dialect, source)
}

// MySQL's driver is imported here and not in package kinetable, because an embedded server does not need it.

// errDSN replaces the parser's error, which may show a password.
var errDSN = errors.New("kine: the database's DSN must be user:password@tcp(host:port)/database?parameter=value (it is not shown, because it may have a password)")

// withPassword returns source with its password set or replaced.
func withPassword(dialect kinetable.Dialect, source, password string) (string, error) {
	switch dialect {
	case kinetable.Postgres:
		u, err := url.Parse(source)
		if err != nil {
			return "", kinetable.ErrURL
		}
		u.RawQuery = pgclient.WithoutParam(u.RawQuery, "password")
		u.User = url.UserPassword(u.User.Username(), password)
		return u.String(), nil
	case kinetable.MySQL:
		config, err := mysql.ParseDSN(source)
		if err != nil {
			return "", errDSN
		}
		config.Passwd = password
		return config.FormatDSN(), nil
	}
	return "", errors.New("kine: an SQLite file has no password")
}

// describeKine returns source without passwords and parameters.
func describeKine(dialect kinetable.Dialect, source string) string {
	switch dialect {
	case kinetable.SQLite:
		return source
	case kinetable.Postgres:
		return describeURL(source)
	}
	config, err := mysql.ParseDSN(source)
	// Show nothing of a DSN that was parsed wrongly. A delimiter in the password can move parts of the password into other fields.
	if err != nil || strings.Contains(config.Addr+config.DBName, "@") {
		return "a database"
	}
	return "mysql://" + config.Addr + "/" + config.DBName
}

// describeURL returns a database URL without passwords and parameters.
func describeURL(source string) string {
	u, err := url.Parse(source)
	if err != nil || u.User == nil && strings.Contains(source, "@") || strings.Contains(u.Host+u.Path+u.RawQuery+u.Fragment, "@") {
		return "a database"
	}
	u.RawQuery, u.ForceQuery, u.Fragment, u.RawFragment = "", false, "", ""
	return u.Redacted()
}

// mysqlDSN adds kine's default database to a DSN that names none.
func mysqlDSN(source string) (string, error) {
	config, err := mysql.ParseDSN(source)
	if err != nil {
		return "", errDSN
	}
	if config.DBName == "" {
		config.DBName = kinetable.DefaultDatabase
	}
	return config.FormatDSN(), nil
}

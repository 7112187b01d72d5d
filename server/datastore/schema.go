package datastore

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"net/url"
	"strings"

	"github.com/keelson-io/keelson/drivers/postgres"
	"github.com/keelson-io/keelson/server/config"
)

// Tuning is what a program says about the connections to a database, beyond the flags.
// The zero value has the defaults. SchemaOf overwrites URL, Name, PasswordFile and Logger.
type Tuning = postgres.Options

var (
	// ErrExists means that a Schema already has a store.
	ErrExists = postgres.ErrExists
	// ErrBusy means that another process is making a store in a Schema.
	ErrBusy = postgres.ErrBusy
)

// Schema is where one store lies in the database of --datastore. It holds no connection.
type Schema struct{ o postgres.Options }

// SchemaOf returns the schema that the flags name. They must name a database. A nil logger stands for the default one.
func SchemaOf(o *config.Options, t Tuning, logger *slog.Logger) Schema {
	t.URL = o.Datastore
	t.Name = o.DatastoreName
	t.PasswordFile = o.DatastorePasswordFile
	t.Logger = logger
	return Schema{t}
}

// SchemaFor is like SchemaOf, for kine's takeover, which has the options of the driver instead of flags.
func SchemaFor(o postgres.Options) Schema { return Schema{o} }

// ReadOnly returns the schema for a caller that must create and change nothing.
func (s Schema) ReadOnly() Schema {
	s.o.ReadOnly = true
	return s
}

// Existing returns the schema for a caller that must not create the store. The error for a missing one matches fs.ErrNotExist.
func (s Schema) Existing() Schema {
	s.o.MustExist = true
	return s
}

// Open opens the store's log, and creates it if necessary.
func (s Schema) Open(ctx context.Context) (*postgres.Log, error) { return postgres.Open(ctx, s.o) }

// Exists reports whether the schema has a store. It creates nothing.
func (s Schema) Exists(ctx context.Context) (bool, error) { return postgres.Exists(ctx, s.o) }

// Mend writes back the values, by position, that match their checksums, and returns those positions in ascending order.
// In a ReadOnly schema it only compares.
func (s Schema) Mend(ctx context.Context, values map[int64][]byte) ([]int64, error) {
	return postgres.Mend(ctx, s.o, values)
}

// Probe tests a new connection to the database.
func (s Schema) Probe(ctx context.Context) error { return postgres.Probe(ctx, s.o) }

// Check returns an error if the URL, or a file that a connection needs, is unusable. It does not connect.
func (s Schema) Check() error {
	_, err := s.o.ConnConfig()
	return err
}

// Driver returns the options of the driver. It is only for kine's takeover, which has SQL of its own.
func (s Schema) Driver() postgres.Options { return s.o }

// Address returns where a database's URL leads, without the credentials and the parameters.
func Address(url string) (string, error) {
	c, err := postgres.Options{URL: url}.ConnConfig()
	if err != nil {
		return "", err
	}
	return fmt.Sprintf("%s:%d/%s", c.Host, c.Port, cmp.Or(c.Database, c.User)), nil
}

// Password returns the password that this user's connections to a URL would send. It may come from a file such as ~/.pgpass.
func Password(url string) (string, error) {
	c, err := postgres.Options{URL: url}.ConnConfig()
	if err != nil {
		return "", err
	}
	return c.Password, nil
}

// Pool has the connections that the stores of a host share. The caller must call Run and Close.
type Pool struct {
	*postgres.Database
	o postgres.Options
}

// OpenPool connects to the database of --datastore, with at most so many connections.
func OpenPool(ctx context.Context, o *config.Options, connections int, logger *slog.Logger) (*Pool, error) {
	p := &Pool{o: postgres.Options{URL: o.Datastore, PasswordFile: o.DatastorePasswordFile, Logger: logger, Connections: connections}}
	p.o.AnySearchPath = o.DatastoreName != config.Default().DatastoreName
	var err error
	if p.Database, err = postgres.OpenDatabase(ctx, p.o); err != nil {
		return nil, err
	}
	return p, nil
}

// Serve makes the schemas with the given tuning use the pool.
func (p *Pool) Serve(t *Tuning) { t.Database = p.Database }

// Tuning returns the settings of the pool's connections, for a caller that makes one of its own.
func (p *Pool) Tuning() Tuning { return p.o }

// StartPatience is how long a server that starts waits for its database.
const StartPatience = postgres.StartPatience

// AwaitDatabase calls try, and repeats that for up to StartPatience while the database is unavailable. Any other result ends the wait.
func AwaitDatabase(ctx context.Context, logger *slog.Logger, try func() error) error {
	return postgres.Await(ctx, logger, try)
}

// Unavailable reports whether err says that the database is down, starting, full or out of reach.
func Unavailable(err error) bool { return postgres.Unavailable(err) }

// LockTimedOut reports whether err says that a statement has waited too long for a lock in the database.
func LockTimedOut(err error) bool { return postgres.LockTimedOut(err) }

// PublicURL returns a database's URL with only those parts that are known to hold no secret. It returns "" if that is not certain.
func PublicURL(text string) string {
	u, err := url.Parse(text)
	if err != nil || u.Scheme == "" || u.Opaque != "" || strings.Contains(u.Path+u.RawQuery+u.Fragment, "@") {
		return ""
	}
	kept := url.Values{}
	for _, name := range []string{"host", "port", "user", "dbname", "sslmode", "sslrootcert", "sslcert", "sslkey", "passfile", "target_session_attrs", "search_path"} {
		if value := u.Query().Get(name); value != "" {
			kept.Set(name, value)
		}
	}
	if u.RawQuery, u.Fragment = strings.ReplaceAll(kept.Encode(), "+", "%20"), ""; u.User != nil {
		u.User = url.User(u.User.Username())
	}
	return u.String()
}

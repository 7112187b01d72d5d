package datastore

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"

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

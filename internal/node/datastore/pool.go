package datastore

import (
	"context"
	"log/slog"

	"github.com/keelson-io/keelson/drivers/postgres"
	"github.com/keelson-io/keelson/server/config"
)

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

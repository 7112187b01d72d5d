package server

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"strings"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/postgres"
	"github.com/keelson-io/keelson/drivers/raft"
	"github.com/keelson-io/keelson/drivers/sqlite"
	"github.com/keelson-io/keelson/server/config"
)

// Datastore is an open log, with the other database operations that a server needs.
type Datastore interface {
	drivers.Log
	drivers.Sizer
	drivers.Defragmenter
	io.Closer
	// Run does the log's work in the background until ctx ends.
	Run(ctx context.Context) error
}

// ErrInMemory is returned for an attempt to open or restore an in-memory store from outside its server.
var ErrInMemory = errors.New("a store in memory exists only while its server runs: use the server's endpoint")

var errSharedDatastore = errors.New("servers that share a --datastore find each other there")

// refuseOthers rejects --datastore if discovery is enabled or --initial-cluster lists other members. Those settings would have no effect.
func refuseOthers(o config.Options) error {
	switch others, err := o.Others(); {
	case err != nil:
		return err
	case o.InMemory() && (len(others) > 0 || o.Discovers()):
		return errors.New("a server with --datastore=memory: cannot have other members: remove them from --initial-cluster, and use no discovery")
	case len(others) > 0 && o.Datastore != "":
		return fmt.Errorf("--initial-cluster names other members (%s): %w: name this member only, or none", strings.Join(others, ", "), errSharedDatastore)
	case o.Discovers() && o.Datastore != "":
		return fmt.Errorf("--discovery-endpoints and --discovery-srv are not possible with --datastore: %w", errSharedDatastore)
	}
	return nil
}

// OpenDatastore opens the configured log, without contacting other members. If readOnly is true, the log is not created or changed.
func OpenDatastore(ctx context.Context, o config.Options, logger *slog.Logger, readOnly bool) (Datastore, error) {
	if o.InMemory() {
		return nil, ErrInMemory
	}
	if o.Datastore != "" {
		return postgres.Open(ctx, postgres.Options{
			URL: o.Datastore, Name: o.DatastoreName, PasswordFile: o.DatastorePasswordFile, Logger: logger, ReadOnly: readOnly,
		})
	}
	path, err := DatabasePath(o.DataDir)
	if err != nil {
		return nil, err
	}
	dir, err := FindRaftDir(o) // the Raft log has the writes that the database lacks
	if err != nil {
		return nil, err
	}
	return raft.Open(ctx, raft.Options{Database: sqlite.Options{Path: path, Logger: logger, ReadOnly: readOnly}, Dir: dir, Logger: logger})
}

// OpenDatabase is like OpenDatastore, but opens only the database and ignores the Raft log.
func OpenDatabase(ctx context.Context, o config.Options, logger *slog.Logger, readOnly bool) (Datastore, error) {
	if o.Datastore != "" {
		return OpenDatastore(ctx, o, logger, readOnly)
	}
	path, err := DatabasePath(o.DataDir)
	if err != nil {
		return nil, err
	}
	return sqlite.Open(ctx, sqlite.Options{Path: path, Logger: logger, ReadOnly: readOnly})
}

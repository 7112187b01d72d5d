package server

import (
	"context"
	"io"
	"log/slog"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/node/datadir"
	"github.com/keelson-io/keelson/internal/node/datastore"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/sqllog/mvcc"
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
var ErrInMemory = datastore.ErrInMemory

// Restoring is the name of a restore's work directory, inside the data directory or the --wal-dir.
const Restoring = datadir.Restoring

// OpenDatastore opens the configured log, without contacting other members. If readOnly is true, the log is not created or changed.
func OpenDatastore(ctx context.Context, o config.Options, logger *slog.Logger, readOnly bool) (Datastore, error) {
	return datastore.Open(ctx, o, logger, readOnly)
}

// OpenDatabase is like OpenDatastore, but opens only the database and ignores the Raft log.
func OpenDatabase(ctx context.Context, o config.Options, logger *slog.Logger, readOnly bool) (Datastore, error) {
	return datastore.OpenDatabase(ctx, o, logger, readOnly)
}

// MayBeStale reports whether the given log may be out of date. Newer data may be on other members, or in a Raft log in another directory.
func MayBeStale(log Datastore, ix *mvcc.Index) bool {
	opened, ok := log.(datastore.Log)
	return ok && datastore.MayBeStale(opened, ix)
}

// DatabasePath returns the path of the database and creates the directory for that file.
// It refuses a data directory that holds etcd's data or an unfinished restore.
func DatabasePath(dataDir string) (string, error) { return datadir.DatabasePath(dataDir) }

// RaftDir returns the directory for the Raft log of a new store. Use FindRaftDir for an existing store.
func RaftDir(o config.Options) string { return datastore.Dirs(&o).RaftDir() }

// FindRaftDir returns the directory of an existing store's Raft log. Usually that is RaftDir(o).
func FindRaftDir(o config.Options) (string, error) { return datastore.Dirs(&o).FindRaftDir() }

// Founding returns the cluster that opts describe, and this server's member ID. All founders compute the same IDs.
func Founding(opts *config.Options) (founders *mvcc.Bootstrap, self uint64, err error) {
	return datastore.Founding(opts)
}

// AwaitUnused runs the callback. If the callback fails because another process holds a resource, AwaitUnused retries for up to 30 seconds.
// It returns at once on any other result, or if ctx ends. The string argument names the resource in messages.
func AwaitUnused(ctx context.Context, logger *slog.Logger, what string, try func() error) error {
	return datastore.AwaitUnused(ctx, logger, what, try)
}

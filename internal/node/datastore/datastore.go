package datastore

import (
	"context"
	"errors"
	"io"
	"log/slog"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/raft"
	"github.com/keelson-io/keelson/drivers/sqlite"
	"github.com/keelson-io/keelson/internal/node/datadir"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// Log is an open log, with the other database operations that a server needs.
type Log interface {
	drivers.Log
	drivers.Sizer
	drivers.Defragmenter
	drivers.Reservable
	io.Closer
	// LostRaftLog reports whether the database was used with a Raft log that is not open. That log may have newer data.
	LostRaftLog() bool
	// EndUncertain reports whether the Raft log may have lost acknowledged writes at its end.
	EndUncertain() bool
	// Run does the log's work in the background until ctx ends.
	Run(ctx context.Context) error
}

// ErrInMemory is returned for an attempt to open or restore an in-memory store from outside its server.
var ErrInMemory = errors.New("a store in memory exists only while its server runs: use the server's endpoint")

// Open opens the configured log, without contacting other members. If readOnly is true, the log is not created or changed.
func Open(ctx context.Context, o config.Options, logger *slog.Logger, readOnly bool) (Log, error) {
	if o.InMemory() {
		return nil, ErrInMemory
	}
	if o.Datastore != "" {
		return SchemaOf(&o, Tuning{ReadOnly: readOnly}, logger).Open(ctx)
	}
	path, err := pathFor(o.DataDir, readOnly)
	if err != nil {
		return nil, err
	}
	dir, err := Dirs(&o).FindRaftDir() // the Raft log has the writes that the database lacks
	if err != nil {
		return nil, err
	}
	return raft.Open(ctx, raft.Options{Database: sqlite.Options{Path: path, Logger: logger, ReadOnly: readOnly}, Dir: dir, Logger: logger})
}

// OpenExisting opens a log in Postgres for writing. Unlike Open, it never creates one.
func OpenExisting(ctx context.Context, o config.Options, logger *slog.Logger) (Log, error) {
	if o.InMemory() {
		return nil, ErrInMemory
	}
	return SchemaOf(&o, Tuning{}, logger).Existing().Open(ctx)
}

// OpenDatabase is like Open, but opens only the database and ignores the Raft log.
func OpenDatabase(ctx context.Context, o config.Options, logger *slog.Logger, readOnly bool) (Log, error) {
	if o.Datastore != "" {
		return Open(ctx, o, logger, readOnly)
	}
	path, err := pathFor(o.DataDir, readOnly)
	if err != nil {
		return nil, err
	}
	return sqlite.Open(ctx, sqlite.Options{Path: path, Logger: logger, ReadOnly: readOnly})
}

// MayBeStale reports whether the given log may be out of date. Newer data may be on other members, or in a Raft log in another directory.
func MayBeStale(log Log, ix *mvcc.Index) bool {
	_, shared := log.(drivers.Shared)
	return log.LostRaftLog() || !shared && len(ix.Members()) > 1
}

func pathFor(dataDir string, readOnly bool) (string, error) {
	if readOnly {
		return datadir.FindDatabase(dataDir)
	}
	return datadir.DatabasePath(dataDir)
}

// Dirs returns the directories that the options name.
func Dirs(o *config.Options) datadir.Dirs { return datadir.Dirs{DataDir: o.DataDir, WALDir: o.WALDir} }

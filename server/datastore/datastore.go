// Package datastore finds and opens the log that a server's options name: a data directory, or a database.
//
// It knows the IDs that a new store gets. It must not know a running server. So the commands that work on a stopped store need only
// this package and datadir.
//
// The database is Postgres, and only this package and those for kine import its driver.
// The others ask a [Schema], which is the place of one store in the database.
//
// A store that is made from other data begins as a [Draft].
package datastore

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"syscall"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/drivers/raft"
	"github.com/keelson-io/keelson/drivers/sqlite"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/etcdfile"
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

const (
	// inUseTimeout is how long a starting server waits for the previous server to release a directory or port. The value is the time that
	// Kubernetes gives a pod to stop by default.
	inUseTimeout = 30 * time.Second
	inUseRetry   = 100 * time.Millisecond
)

// AwaitUnused runs the callback. If the callback fails because another process holds a resource, AwaitUnused retries for up to 30 seconds.
// It returns at once on any other result, or if ctx ends. The string argument names the resource in messages.
func AwaitUnused(ctx context.Context, logger *slog.Logger, what string, try func() error) error {
	var p Patience
	for {
		err := try()
		if err == nil {
			return nil
		}
		if err = p.Retry(ctx, logger, what, err); err != nil {
			return err
		}
	}
}

// Patience is the state of AwaitUnused, for a caller with a loop of its own.
type Patience struct{ since time.Time }

// Retry takes the error of an attempt. It returns nil, after a pause, if the caller should try again.
func (p *Patience) Retry(ctx context.Context, logger *slog.Logger, what string, err error) error {
	switch {
	case !inUse(err):
		return err
	case p.since.IsZero():
		p.since = time.Now()
		logger.Warn("another process uses "+what+": waiting for it to stop", "at-most", inUseTimeout, "error", err)
	case time.Since(p.since) >= inUseTimeout:
		return fmt.Errorf("%s is still in use after %v: %w", what, inUseTimeout, err)
	}
	wait.Sleep(ctx, inUseRetry)
	return ctx.Err()
}

func inUse(err error) bool {
	return errors.Is(err, drivers.ErrLocked) || errors.Is(err, etcdfile.ErrInUse) || errors.Is(err, syscall.EADDRINUSE)
}

// LockDir locks a directory until the result is closed or the process ends.
// If the file system has no locks, LockDir logs a warning.
func LockDir(dir string, logger *slog.Logger) (io.Closer, error) {
	f, err := os.Open(dir)
	if err != nil {
		return nil, err
	}
	err = syscall.Flock(int(f.Fd()), syscall.LOCK_EX|syscall.LOCK_NB)
	if errors.Is(err, syscall.EWOULDBLOCK) {
		return nil, errors.Join(fmt.Errorf("%w: stop the server that uses %s, or choose another directory", drivers.ErrLocked, dir), f.Close())
	}
	if err != nil {
		logger.Warn("the data directory could not be locked; no other server may use it", "dir", dir, "error", err)
	}
	return disk.Locked{File: f}, nil
}

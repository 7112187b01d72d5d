package raft

import (
	"cmp"
	"context"
	"errors"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/raft/internal/wal"
	"github.com/keelson-io/keelson/internal/node/datadir"
)

// VerifyPaths returns an error if the paths of a started log no longer lead to its files, or if Open could not use them.
// It writes nothing, and reads nothing of the Raft log. For the database see sqlite.Log.Verify.
func (l *Log) VerifyPaths(ctx context.Context) error { return l.verify(ctx, wal.Names) }

// VerifyEnds is like VerifyPaths, but also reads both ends of each changed file of the Raft log.
func (l *Log) VerifyEnds(ctx context.Context) error { return l.verify(ctx, wal.Ends) }

// VerifyAll is like VerifyEnds, but reads all of those files.
func (l *Log) VerifyAll(ctx context.Context) error { return l.verify(ctx, wal.Frames) }

func (l *Log) verify(ctx context.Context, depth wal.Depth) error {
	n := l.node.Load()
	if n == nil {
		return drivers.ErrClosed
	}
	errs := []error{l.verifyDatabase(ctx), n.wal.Verify(ctx, depth)}
	if altered, ok := errors.AsType[*datadir.AlteredError](errors.Join(errs...)); ok {
		return altered
	}
	return cmp.Or(errs...)
}

func (l *Log) verifyDatabase(ctx context.Context) error {
	if !l.dbMu.TryRLock() {
		return nil // a copy is taking its place, and is opened by its path
	}
	defer l.dbMu.RUnlock()
	if l.db == nil {
		return drivers.ErrClosed
	}
	return l.db.Verify(ctx, l.opts.Database.Path)
}

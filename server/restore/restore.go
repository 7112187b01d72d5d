// Package restore builds a store from an etcd database file: a Keelson snapshot, an etcd snapshot, or an etcd member's member/snap/db.
//
// Dir and Database write the store to a temporary place (Write), verify the store (Prove), and move it into place atomically. So a
// failed or killed restore leaves no store. If two restores to the same place overlap, one is refused.
//
// The package is a thin front. Package internal/backup/restore does the work, and describes each function in full.
package restore

import (
	"context"
	"log/slog"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/etcdfile"
	"github.com/keelson-io/keelson/internal/backup/restore"
	"github.com/keelson-io/keelson/internal/node/datadir"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// Options configures a restore.
type Options struct {
	// Bump is added to the file's revision, and the store is compacted at the new revision. This invalidates client caches that are
	// newer than the snapshot. 0 keeps the revision. See etcdutl's --bump-revision and --mark-compacted.
	Bump int64
	// Members are the initial members of the new cluster. If nil, the first server started on the store creates the cluster.
	Members *mvcc.Bootstrap
	// Term is a Raft term that clients may have seen under the new cluster's ID. The members that Dir writes begin above it. Optional.
	Term uint64
	// Progress is called periodically with the number of rows written. Optional.
	Progress func(rows int64)
	// Proved is called periodically with the number of rows verified. Optional.
	Proved func(rows int64)
}

func (o Options) internal() restore.Options {
	return restore.Options{Bump: o.Bump, Members: o.Members, Term: o.Term, Progress: o.Progress, Proved: o.Proved}
}

// Summary summarizes a restored log.
type Summary struct {
	Revision int64 // the current revision
	Compact  int64 // the compact revision, -1 if there was no compaction
	Keys     int64 // the number of keys at Revision
	Rows     int64 // the number of key changes in the file
	Leases   int64
	Hash     uint32 // the result of HashKV at Revision
}

// AdoptedFrom is the name that Adopt gives to etcd's member directory.
const AdoptedFrom = datadir.AdoptedFrom

var (
	// ErrBusy means that another process is already restoring to the same directory.
	ErrBusy = restore.ErrBusy
	// ErrDiffers means that the restored log differs from the file.
	ErrDiffers = restore.ErrDiffers
	// ErrUnsynced means that the data are in place, but syncing the last rename failed.
	ErrUnsynced = restore.ErrUnsynced
	// ErrNotAlone means that etcd's data belong to one of several members, so another member may have newer data.
	ErrNotAlone = restore.ErrNotAlone
	// ErrBehind means that etcd did not stop cleanly: its write-ahead log has entries that are missing from its database.
	ErrBehind = restore.ErrBehind
)

// Dir restores f to a member's data directory and --wal-dir. Restore the same file once for each member of --initial-cluster, with that
// member's --name. An existing directory must be empty. It may be a mount point or a symlink. Existing files are never touched.
func Dir(ctx context.Context, f *etcdfile.File, opts *config.Options, o Options, logger *slog.Logger) (Summary, error) {
	s, err := restore.Dir(ctx, f, opts, o.internal(), logger)
	return Summary(s), err
}

// Database restores f to a new log in Postgres. An existing log is never touched. No members are restored: the servers that start on the
// log create a new cluster.
func Database(ctx context.Context, f *etcdfile.File, opts *config.Options, o Options, logger *slog.Logger) (Summary, error) {
	s, err := restore.Database(ctx, f, opts, o.internal(), logger)
	return Summary(s), err
}

// Vacant returns an error unless the data directory and the WAL directory are empty. It ignores files left by a killed restore.
func Vacant(opts *config.Options) error { return restore.Vacant(opts) }

// Write appends the contents of f to an empty log, and returns the log's end. The entries and batch IDs depend only on f and o, so all
// members restore the same log. After an error the log is unusable.
func Write(ctx context.Context, log drivers.Log, f *etcdfile.File, o Options) (drivers.End, error) {
	return restore.Write(ctx, log, f, o.internal())
}

// Prove verifies a log that Write made from f with the same options. It reads the log twice, and keeps the index in memory. Nothing may
// write to the log meanwhile.
func Prove(ctx context.Context, log drivers.Log, f *etcdfile.File, o Options) (Summary, error) {
	s, err := restore.Prove(ctx, log, f, o.internal())
	return Summary(s), err
}

// Adopt converts etcd's data in the data directory, so that a server can start there. The data must come from a stopped one-member etcd,
// or from "etcdutl snapshot restore" with any number of members. Adopt does nothing if there are no etcd data, or if --datastore is set.
// It never changes or removes etcd's files.
func Adopt(ctx context.Context, opts *config.Options, logger *slog.Logger) error {
	return restore.Adopt(ctx, opts, logger)
}

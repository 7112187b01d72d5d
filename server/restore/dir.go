package restore

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"math/rand/v2"
	"path/filepath"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/raft"
	"github.com/keelson-io/keelson/drivers/sqlite"
	"github.com/keelson-io/keelson/etcdfile"
	"github.com/keelson-io/keelson/internal/base/syncdir"
	"github.com/keelson-io/keelson/internal/datastore"
	"github.com/keelson-io/keelson/server/config"
)

// Dir restores f to a member's data directory and --wal-dir. Restore the same file once for each member of --initial-cluster, with that
// member's --name. An existing directory must be empty. It may be a mount point or a symlink. The data move into place only when they are
// synced and verified. Existing files are never touched.
//
// Dir works in a subdirectory "restoring" of each directory. A killed restore may leave that subdirectory behind, and a server then
// refuses to start. The next call of Dir removes the subdirectory.
func Dir(ctx context.Context, f *etcdfile.File, opts *config.Options, o Options, logger *slog.Logger) (Summary, error) {
	if err := opts.VerifyBootstrap(ctx); err != nil {
		return Summary{}, err
	}
	founders, self, err := datastore.Founding(opts)
	if err != nil {
		return Summary{}, err
	}
	// Backups are told apart by cluster ID. With default flags, the restored server would have the same cluster ID as the original server.
	// So pick a random ID.
	if len(founders.Members) == 1 && opts.HasDefaultClusterID() {
		founders.ClusterID = rand.Uint64()
	}
	o.Members = founders
	s, err := lockDestination(opts)
	if err != nil {
		return Summary{}, err
	}
	defer s.release()
	summary, err := writeMember(ctx, f, s.work(opts), o, raft.Identity{Cluster: founders.ClusterID, Member: self}, logger)
	if err == nil {
		err = s.place()
	}
	if err = s.finish(err); err != nil {
		return Summary{}, err
	}
	return summary, nil
}

func writeMember(ctx context.Context, f *etcdfile.File, opts *config.Options, o Options, id raft.Identity, logger *slog.Logger) (Summary, error) {
	path, err := datastore.DatabasePath(opts.DataDir)
	if err != nil {
		return Summary{}, err
	}
	// The Lazy option delays writes to the file. That is safe here, because Close saves the database.
	open := func(readOnly bool) (closableLog, error) {
		return sqlite.Open(ctx, sqlite.Options{Path: path, Logger: logger, ReadOnly: readOnly, Lazy: true})
	}
	end, summary, err := writeAndProve(ctx, open, f, o)
	if err != nil {
		return Summary{}, err
	}
	if len(o.Members.Members) > 1 {
		if err := createRaftLog(opts, o, id, end, logger); err != nil {
			return Summary{}, err
		}
	}
	for _, dir := range []string{filepath.Dir(path), opts.DataDir} {
		if err := syncdir.Strict(dir); err != nil {
			return Summary{}, err
		}
	}
	return summary, nil
}

type closableLog interface {
	drivers.Log
	io.Closer
}

// writeAndProve writes a log, reopens its database, and compares it with f.
func writeAndProve(ctx context.Context, open func(readOnly bool) (closableLog, error), f *etcdfile.File, o Options) (drivers.End, Summary, error) {
	log, err := open(false)
	if err != nil {
		return drivers.End{}, Summary{}, err
	}
	end, err := Write(ctx, log, f, o)
	if err = errors.Join(err, log.Close()); err != nil {
		return drivers.End{}, Summary{}, err
	}
	if log, err = open(true); err != nil {
		return drivers.End{}, Summary{}, err
	}
	summary, err := Prove(ctx, log, f, o)
	return end, summary, errors.Join(err, log.Close())
}

// createRaftLog creates the Raft log for a member of a cluster with several members.
func createRaftLog(opts *config.Options, o Options, id raft.Identity, end drivers.End, logger *slog.Logger) error {
	dir := datastore.RaftDir(*opts)
	if err := makeAll(filepath.Dir(dir)); err != nil {
		return err
	}
	var voters []uint64
	for _, m := range o.Members.Members {
		voters = append(voters, m.ID)
	}
	return raft.Bootstrap(raft.Options{Dir: dir, Logger: logger}, id, voters, end)
}

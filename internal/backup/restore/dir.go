package restore

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"math/rand/v2"
	"path/filepath"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/raft"
	"github.com/keelson-io/keelson/drivers/sqlite"
	"github.com/keelson-io/keelson/etcdfile"
	"github.com/keelson-io/keelson/internal/base/syncdir"
	"github.com/keelson-io/keelson/internal/node/datadir"
	"github.com/keelson-io/keelson/internal/node/datastore"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// toDir locks a member's directories, calls write with the work directories, and moves the result into place.
func toDir(ctx context.Context, opts *config.Options, lock func(*config.Options) (*lockedDirs, error),
	write func(work *config.Options, founders *mvcc.Bootstrap, id raft.Identity) error,
) error {
	if err := opts.VerifyBootstrap(ctx, opts.Machine); err != nil {
		return err
	}
	founders, self, err := founding(opts)
	if err != nil {
		return err
	}
	// Backups are told apart by cluster ID. With default flags, the restored server would have the same cluster ID as the original server.
	// So pick a random ID.
	if len(founders.Members) == 1 && opts.HasDefaultClusterID() {
		founders.ClusterID = rand.Uint64()
	}
	s, err := lock(opts)
	if err != nil {
		return err
	}
	defer s.release()
	err = write(s.work(opts), founders, raft.Identity{Cluster: founders.ClusterID, Member: self})
	if err == nil {
		err = s.place()
	}
	return s.finish(err)
}

func writeMember(ctx context.Context, f *etcdfile.File, opts *config.Options, o Options, id raft.Identity, logger *slog.Logger) (summary Summary, err error) {
	m := member{opts: opts, id: id, term: o.Term, logger: logger}
	if len(o.Members.Members) > 1 || o.Term > 1 {
		m.voters = o.Members.Members
	}
	err = m.write(ctx, func(open opener) (end drivers.End, err error) {
		end, summary, err = writeAndProve(ctx, open, f, o)
		return end, err
	})
	return summary, err
}

// member describes the files of one member.
type member struct {
	opts   *config.Options
	id     raft.Identity
	voters []*pb.Member // nil if the server creates the Raft log at its first start
	term   uint64       // see Options.Term; it needs a Raft log
	logger *slog.Logger
}

// opener opens a new log, which is not in its place yet.
type opener func(readOnly bool) (closableLog, error)

// filler writes a new log and verifies it.
type filler func(opener) (drivers.End, error)

func (m member) write(ctx context.Context, fill filler) error {
	opts, logger := m.opts, m.logger
	path, err := datadir.DatabasePath(opts.DataDir)
	if err != nil {
		return err
	}
	// The Lazy option delays writes to the file. That is safe here, because Close saves the database.
	open := func(readOnly bool) (closableLog, error) {
		return sqlite.Open(ctx, sqlite.Options{Path: path, Logger: logger, ReadOnly: readOnly, Lazy: true})
	}
	end, err := fill(open)
	if err != nil {
		return err
	}
	if m.voters != nil {
		if err := m.createRaftLog(end); err != nil {
			return err
		}
	}
	for _, dir := range []string{filepath.Dir(path), opts.DataDir} {
		if err := syncdir.Strict(dir); err != nil {
			return err
		}
	}
	return nil
}

type closableLog interface {
	drivers.Log
	io.Closer
}

// writeAndProve writes a log, reopens its database, and compares it with f.
func writeAndProve(ctx context.Context, open opener, f *etcdfile.File, o Options) (drivers.End, Summary, error) {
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

func (m member) createRaftLog(end drivers.End) error {
	dir := datastore.Dirs(m.opts).RaftDir()
	if err := syncdir.MkdirAll(filepath.Dir(dir)); err != nil {
		return err
	}
	var voters []uint64
	for _, v := range m.voters {
		voters = append(voters, v.ID)
	}
	return raft.Bootstrap(raft.Options{Dir: dir, Logger: m.logger, FirstTerm: m.term}, m.id, voters, end)
}

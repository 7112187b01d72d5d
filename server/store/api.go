package store

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"go.etcd.io/etcd/api/v3/version"
	"google.golang.org/grpc"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/server/etcdv3"
	"github.com/keelson-io/keelson/server/metrics"
	"github.com/keelson-io/keelson/server/snapshot"
	"github.com/keelson-io/keelson/sqllog"
)

// The API looks for these optional methods. Package metrics must not import it.
var _ etcdv3.WatchObserver = (*metrics.Metrics)(nil)

func (s *Store) apiOptions() etcdv3.Options {
	o := &s.opts
	api := etcdv3.Options{
		API: s.Settings.API, Shared: o.Shared,
		Store: s.Data, Hub: s.hub, Lessor: s.Lessor, Backend: s.log, Compactor: s.Compactor, Snapshots: s.Snapshots,
		Cluster: etcdv3.Cluster{
			ID: s.ClusterID(), Member: s.MemberID(), Term: s.term, Version: o.Reporting.Version,
			Members: s.Group.Members, Leader: s.Group.LeaderID, CannotGrow: o.CannotGrow,
		},
		Logger:         s.logger,
		Machine:        o.Machine,
		Observe:        s.counted,
		Usage:          s.usage,
		Relay:          s.relay,
		Failure:        s.failure,
		Healthy:        s.healthy,
		Tokens:         o.Auth.Tokens,
		Passes:         &s.passes,
		ClientCertAuth: o.Auth.ClientCertAuth,
	}
	if !o.SharesProcess() { // the clients of such a store cannot change its limits
		api.Mistakes = &s.mistakes
	}
	if r := s.raft; r != nil {
		api.Backend = withAttachments{s.log, s.attached}
		api.Members = r
		api.LeaderFinder = r
		api.Timeout = s.Settings.RequestTimeout()
		api.Learner = s.IsLearner
		api.LeaderLost = r.LeaderLost
		api.Corrupted = r.Corrupted
		api.Cluster.Raft = r.Indexes
		api.AwaitData = s.awaitData
		api.Sizer = r
		return api
	}
	api.Cluster.Equal = true
	api.Cluster.Update = s.equals.UpdateMember
	if db := s.equals.Database(); db != nil {
		api.LeaderLost = db.Lost
		api.Compactor = db
		api.Backend = db
	}
	return api
}

// withAttachments is a backend that also calls Attachment.Defragment.
type withAttachments struct {
	etcdv3.Backend
	attached []Attachment
}

func (b withAttachments) Defragment(ctx context.Context) error {
	err := b.Backend.Defragment(ctx)
	for _, a := range b.attached {
		if err == nil && a.Defragment != nil {
			err = a.Defragment(ctx)
		}
	}
	return err
}

// dataCheck is how often a waiting call checks whether the log lists this member.
const dataCheck = 10 * time.Millisecond

// awaitData implements etcdv3.Options.AwaitData. The entry that adds a member follows all older data in the log.
func (s *Store) awaitData(ctx context.Context) error {
	if s.isReady() {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, s.Settings.RequestTimeout())
	defer cancel()
	for s.Data.Index().MemberByID(s.MemberID()) == nil {
		if !wait.Sleep(ctx, dataCheck) {
			return sqllog.ErrTimeout
		}
	}
	return nil
}

func (s *Store) grpcOptions() []grpc.ServerOption {
	opts := []grpc.ServerOption{grpc.ChainStreamInterceptor(s.counted.Stream)}
	if s.Tracer != nil {
		opts = append(opts, s.Tracer.ServerOptions()...)
	}
	opts = append(opts, grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{MinTime: s.Settings.GRPCKeepAliveMinTime}))
	if every, timeout := s.Settings.GRPCKeepAliveInterval, s.Settings.GRPCKeepAliveTimeout; every > 0 && timeout > 0 {
		opts = append(opts, grpc.KeepaliveParams(keepalive.ServerParameters{Time: every, Timeout: timeout}))
	}
	return append(opts, s.opts.GRPC...)
}

func (s *Store) snapshotOptions() snapshot.Options {
	// The name includes the cluster ID, because member IDs can repeat across clusters.
	dir := s.opts.Storage.SnapshotDir(fmt.Sprintf("keelson-%x-%x", s.ClusterID(), s.MemberID()))
	o := snapshot.Options{Store: s.Data, Logger: s.logger, Dir: dir}
	o.Raft = func() (term, index uint64) {
		index, _ = s.indexes()
		return s.term(), index
	}
	if s.equals != nil {
		o.Members = s.Group.Members // a shared log does not list the members
	}
	return o
}

// ClientBytes estimates the memory that the store holds for its clients: their open requests, and what they have not read. It leaves
// out the answers that have had their turn in the budget. Shared.Share must be set.
func (s *Store) ClientBytes() int64 {
	shared := s.opts.Shared
	return shared.Share.Held() + shared.Share.Unwritten() + shared.Answers.Stats().Unasked + int64(s.hub.UnsentBytes())
}

// LendRoot returns a context whose calls to this store have the rights of root, until end is called.
func (s *Store) LendRoot(ctx context.Context) (_ context.Context, end func()) {
	return s.passes.LendRoot(ctx)
}

// LeadersPart is what the leader does for a method that changes the log. Any server may call such a method through Store.AtLeader.
type LeadersPart func(_ context.Context, _ *sqllog.Store, request []byte) (response []byte, _ error)

// LeadersPart returns the leader's part of a method, or nil if neither the store nor an attachment has one.
func (s *Store) LeadersPart(method string) LeadersPart {
	if method == bumpMethod {
		return answerBump
	}
	for _, a := range s.attached {
		if part := a.AtLeader[method]; part != nil {
			return part
		}
	}
	return nil
}

// AtLeader runs a method where the log can be written, and waits until this server has the result. After an error the outcome is unknown.
func (s *Store) AtLeader(ctx context.Context, method string, request []byte) (response []byte, _ error) {
	part := s.LeadersPart(method)
	switch {
	case part == nil:
		return nil, fmt.Errorf("no attachment answers %s", method)
	case s.raft == nil:
		return part(ctx, s.Data, request)
	}
	leader, err := s.raft.Leader(ctx)
	switch {
	case err != nil:
		return nil, err
	case leader == nil:
		return part(ctx, s.Data, request)
	}
	switch a, err := leader.Answer(ctx, method, request); {
	case err != nil:
		return nil, err
	case a.Err != nil:
		return nil, errors.New(status.Convert(a.Err).Message())
	default:
		return a.Response, s.Data.Await(ctx, a.Position)
	}
}

// Versions reports the versions of etcd that a store stands for.
type Versions struct{}

// ClusterVersion implements httpapi.Versions. Like etcd, it returns the version with the patch number set to 0.
func (Versions) ClusterVersion() string {
	v := version.Version
	return v[:strings.LastIndexByte(v, '.')] + ".0"
}

// StorageVersion implements httpapi.Versions.
func (Versions) StorageVersion() string { return etcdv3.StorageVersion }

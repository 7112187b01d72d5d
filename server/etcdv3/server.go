// Package etcdv3 serves etcd's gRPC API. It checks a request, calls the store, fills in the header, and translates errors. It knows
// nothing of SQL.
//
// Read unary.go first: it lists the steps through which each call passes. kv.go has the handlers of reads and writes.
//
// This package does the checks that etcd does before a request reaches the log, in the same order and with the same errors. Package
// mvcc makes the decisions that etcd makes when it applies a request.
package etcdv3

import (
	"cmp"
	"context"
	"log/slog"
	"math"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"golang.org/x/crypto/bcrypt"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/internal/etcdfile"
	"github.com/keelson-io/keelson/internal/protocol/quotapb"
	"github.com/keelson-io/keelson/internal/protocol/sizepb"
	"github.com/keelson-io/keelson/server/budget"
	"github.com/keelson-io/keelson/server/membership"
	"github.com/keelson-io/keelson/server/quota"
	"github.com/keelson-io/keelson/server/settings"
	"github.com/keelson-io/keelson/server/token"
	"github.com/keelson-io/keelson/server/usage"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/lessor"
	"github.com/keelson-io/keelson/watch"
)

// Backend has the storage operations that the Maintenance API needs.
type Backend interface {
	// Size returns the bytes on disk, and how many of them are in use.
	Size(ctx context.Context) (total, inUse int64, err error)
	// Defragment releases unused space to the file system.
	Defragment(ctx context.Context) error
}

// Snapshots makes snapshots.
type Snapshots interface {
	// Open makes a snapshot that includes every write committed before the call. The caller must close the stream.
	Open(ctx context.Context) (*etcdfile.Stream, error)
	// Send is like Open, but passes the stream to start while it makes the snapshot. See snapshot.Maker.Send.
	Send(ctx context.Context, start func(*etcdfile.Stream)) error
}

// Compactor scrubs (physically deletes) the log entries that compactions made unreachable.
type Compactor interface {
	// Compacted signals that there are entries to scrub.
	Compacted()
	// Finish waits for the scrubbing of all entries that were unreachable at the time of the call.
	Finish(ctx context.Context) error
}

// Cluster identifies this server and its cluster.
type Cluster struct {
	ID     uint64
	Member uint64
	// Term returns the Raft term. Default: 0.
	Term    func() uint64
	Version string // etcd's version, as in Status
	// Members returns the current members. Leader returns the ID that Status reports as the leader.
	Members func() []*pb.Member
	Leader  func() uint64
	// Update changes this server's peer URLs in the member list.
	Update func(ctx context.Context, peerURLs []string) error
	// Raft returns the last Raft index and the applied Raft index, for Status. If the field is nil, Status reports
	// the log's last position for both.
	Raft func() (index, applied uint64)
	// Equal is set if the members are servers that share one database. Each adds itself as a member at start, and removes itself at stop.
	Equal bool
	// CannotGrow is set if no member can be added: the server stores its data only in memory, relaxes writes, or has no peer URL.
	CannotGrow bool
}

// Options configures a Server.
type Options struct {
	settings.API
	Shared

	Store     *sqllog.Store
	Hub       *watch.Hub
	Lessor    *lessor.Lessor
	Backend   Backend
	Compactor Compactor
	Snapshots Snapshots
	Cluster   Cluster
	// Members manages the members of a Raft cluster, and is nil without Raft. It replaces Cluster.Members, Cluster.Update and Cluster.Equal.
	Members Members
	// Sizer reads and sets the wanted size of a Raft cluster. Optional.
	Sizer membership.Sizer
	// LeaderFinder finds the leader for forwarding. If the field is nil, this server answers all requests itself.
	LeaderFinder LeaderFinder
	// ForMembers is set for the API on the peer port, which other members of the cluster use.
	ForMembers bool
	// Timeout bounds the wait for a leader, and the wait until a forwarded request is applied locally. Required with LeaderFinder.
	Timeout time.Duration
	// Learner reports whether this server is a learner. A learner refuses most requests. Default: not a learner.
	Learner func() bool
	// AwaitData waits until a new member has the data from before it was added. Calls about keys, and snapshots, wait for it. Optional.
	AwaitData func(context.Context) error
	// Failure returns the last known storage error, or nil. Default: Store.Failure.
	Failure func() error
	// Healthy is like Failure, but probes the storage first. If Healthy is nil, AlarmList shows only the alarms in the log.
	Healthy func(ctx context.Context) error
	// LeaderLost returns a channel that is closed after a long time without a leader (in etcd, three election timeouts). Streams that
	// require a leader end when the channel is closed. If the field is nil, the server assumes that there is always a leader.
	LeaderLost func() <-chan struct{}
	// Corrupted returns a channel that is closed while a CORRUPT alarm names this server. Requests for keys are then refused. If the
	// field is nil, this package does not check that alarm, but the store still does.
	Corrupted func() <-chan struct{}
	// Relay answers the calls of a standby's clients from its source. Optional.
	Relay  Relay
	Logger *slog.Logger
	// Quotas holds the state for the quotas by prefix. All Servers of one store and one process should share it. Optional.
	Quotas *quota.Guard
	// OnPanic gets a panic of a call, which then does not end the process. The server must be stopped afterwards. Optional.
	OnPanic func(error)
	// Tokens issues and verifies login tokens. Default: simple tokens that are valid for five minutes.
	Tokens token.Provider
	// Passes holds the internal tokens that identify the user when this server calls its own API. Optional.
	Passes *token.Passes
	// ClientCertAuth says that client certificates are verified. If a request has no token, its certificate identifies the user.
	ClientCertAuth bool
	// Stopping is a channel that the caller closes when the server stops. That ends the watch and keep-alive streams, which would
	// otherwise stay open until their clients end them.
	Stopping <-chan struct{}
	// Observe collects the metrics of calls and streams. Optional.
	Observe Observer
	// Mistakes gets the refusals that point at a mistake in the set-up. Optional.
	Mistakes *Mistakes
	// Usage counts the calls of each client. Optional.
	Usage *usage.Counters
	// Machine has the wall clock. Only tests set it.
	Machine machine.Machine
}

// Shared has the resources that the stores of one process can share. Every field is optional.
type Shared struct {
	// Answers bounds the memory of large answers. It applies to the connections that pass through its Credentials.
	Answers *budget.Budget
	// HashingSlots and SnapshotSlots are semaphores. Their capacities limit how many passwords are hashed, and how many snapshots are
	// made or sent, at a time. Defaults: one less than the processors, and 4.
	HashingSlots, SnapshotSlots chan struct{}
	// Share is set if the store is one of many whose clients do not trust each other. It is the store's part of the processor and of
	// the memory. See share.go for all that it limits.
	Share *budget.Share
}

// Observer is notified when a call starts and ends.
type Observer interface {
	Started(kind, method, clientVersion string)
	Handled(kind, method string, err error, took time.Duration)
}

// WatchObserver is an Observer that also records how long it takes to send watch responses.
type WatchObserver interface {
	Observer
	// EventsSent is called for events, AnswerSent for a created or canceled watch, and ProgressSent for a progress report.
	EventsSent(events int, took time.Duration)
	AnswerSent(took time.Duration)
	ProgressSent(took time.Duration)
}

type noopObserver struct{}

func (noopObserver) Started(string, string, string)               {}
func (noopObserver) Handled(string, string, error, time.Duration) {}

// Server implements etcd's services.
type Server struct {
	opts       Options
	steps      []step // of a unary call
	maxMessage int    // the size of the largest request, and of the fragments of a watch response
	began      time.Time
	quota      sizeEstimate
	methods    map[string]method // for forwarded requests
	sending    chan struct{}     // semaphore: one element for each snapshot that is being made or sent
	making     *slots            // limits the snapshots that are being made; nil without Shared.Share
	idleCheck  time.Duration     // snapshotIdleCheck, except in tests
	applies    sampler           // limits the warnings of logApply
	passwords  *passwords
	signals    signals

	failedLogins, invalidTokens refusalLog
}

// streamWorkers is the size of gRPC's goroutine pool, which lets calls reuse stacks. gRPC starts more goroutines if the pool is busy.
const streamWorkers = 128

// New makes a Server.
func New(opts Options) *Server {
	s := &Server{opts: opts, began: time.Now(), idleCheck: snapshotIdleCheck, passwords: newPasswords()}
	s.maxMessage = opts.RequestLimit() + settings.GRPCOverhead
	s.sending = cmp.Or(opts.SnapshotSlots, make(chan struct{}, maxSnapshots))
	s.passwords.turns = cmp.Or(opts.HashingSlots, s.passwords.turns)
	s.opts.Logger = cmp.Or(opts.Logger, slog.Default())
	s.opts.Quotas = cmp.Or(opts.Quotas, new(quota.Guard))
	if opts.Tokens == nil {
		s.opts.Tokens = token.Simple(0)
	}
	if opts.Observe == nil {
		s.opts.Observe = noopObserver{}
	}
	if opts.Cluster.Term == nil {
		s.opts.Cluster.Term = func() uint64 { return 0 }
	}
	if opts.BcryptCost < uint(bcrypt.MinCost) || opts.BcryptCost > uint(bcrypt.MaxCost) {
		s.opts.BcryptCost = uint(bcrypt.DefaultCost)
	}
	if opts.Share != nil {
		s.making, s.sending = halfOf(s.sending), make(chan struct{}, maxFairSnapshots)
		s.passwords.fair, s.passwords.maxCost = halfOf(s.passwords.turns), max(int(s.opts.BcryptCost), maxFairCost)
	}
	s.methods = methodsOf(map[*grpc.ServiceDesc]any{
		&pb.KV_ServiceDesc: &kvServer{Server: s}, &pb.Lease_ServiceDesc: &leaseServer{Server: s}, &pb.Cluster_ServiceDesc: &clusterServer{Server: s},
		&pb.Maintenance_ServiceDesc: &maintenanceServer{Server: s}, &pb.Auth_ServiceDesc: &authServer{Server: s},
		&quotapb.Quota_ServiceDesc: s.quotaService(), &sizepb.Membership_ServiceDesc: &sizeServer{Server: s},
	})
	s.steps = s.unarySteps()
	return s
}

// Register makes a gRPC server with all of etcd's services on it.
func Register(opts Options, extra ...grpc.ServerOption) *grpc.Server {
	return New(opts).Register(extra...)
}

// Register makes a gRPC server with all of etcd's services on it.
func (s *Server) Register(extra ...grpc.ServerOption) *grpc.Server {
	all := append([]grpc.ServerOption{
		grpc.ForceServerCodecV2(s.codec()),
		grpc.NumStreamWorkers(streamWorkers),
		grpc.MaxRecvMsgSize(s.maxMessage),
		grpc.MaxSendMsgSize(math.MaxInt32),
		grpc.MaxConcurrentStreams(s.opts.MaxConcurrentStreams),
		// Use fixed flow-control windows. Otherwise gRPC measures the connection with a ping after nearly every request.
		grpc.StaticStreamWindowSize(1 << 20),
		grpc.StaticConnWindowSize(16 << 20),
		grpc.ChainUnaryInterceptor(s.unary),
		grpc.ChainStreamInterceptor(s.stream),
	}, slices.Concat(s.containing(), s.sharing(), extra)...)
	g := grpc.NewServer(all...)
	g.RegisterService(kvService(), &kvServer{Server: s})
	pb.RegisterWatchServer(g, &watchServer{Server: s})
	pb.RegisterLeaseServer(g, &leaseServer{Server: s})
	pb.RegisterClusterServer(g, &clusterServer{Server: s})
	pb.RegisterMaintenanceServer(g, &maintenanceServer{Server: s})
	pb.RegisterAuthServer(g, &authServer{Server: s})
	quotapb.RegisterQuotaServer(g, s.quotaService())
	sizepb.RegisterMembershipServer(g, &sizeServer{Server: s})
	return g
}

// fill sets the IDs and the term in a header. A header without a revision gets the current revision.
func (s *Server) fill(h *pb.ResponseHeader) *pb.ResponseHeader {
	if h == nil {
		h = &pb.ResponseHeader{}
	}
	h.ClusterId, h.MemberId, h.RaftTerm = s.opts.Cluster.ID, s.opts.Cluster.Member, s.opts.Cluster.Term()
	if h.Revision == 0 {
		h.Revision = s.opts.Store.Index().Rev
	}
	return h
}

func (s *Server) checkSize(request proto.Message) (size int, err error) {
	size = proto.Size(request)
	if size > s.opts.RequestLimit() {
		s.noteTooLarge(size)
		return 0, rpctypes.ErrGRPCRequestTooLarge
	}
	return size, nil
}

// commit checks the size of a request, commits the request to the log, and returns the store's response.
func (s *Server) commit(ctx context.Context, request proto.Message) (any, error) {
	size, err := s.checkSize(request)
	if err != nil {
		return nil, err
	}
	resp, err := s.opts.Store.Do(s.withCertificate(ctx), request, size)
	if err != nil {
		return nil, grpcError(cmp.Or(s.opts.Quotas.Refusal(err), err))
	}
	return resp, nil
}

// committed calls Server.commit, and fills in the header of the response.
func committed[R interface{ GetHeader() *pb.ResponseHeader }](ctx context.Context, s *Server, request proto.Message) (R, error) {
	resp, err := s.commit(ctx, request)
	if err != nil {
		var none R
		return none, err
	}
	r := resp.(R)
	s.fill(r.GetHeader())
	return r, nil
}

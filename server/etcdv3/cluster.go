package etcdv3

import (
	"context"
	"errors"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.etcd.io/etcd/client/pkg/v3/types"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/protocol/sizepb"
	"github.com/keelson-io/keelson/server/membership"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// clusterServer implements etcd's Cluster service.
// If Options.Members is nil, the server has no Raft. Such a server keeps its data in memory, or shares a database.
type clusterServer struct {
	*Server
	pb.UnsafeClusterServer
}

// header returns a response header without a revision, as etcd's Cluster service does.
func (s *clusterServer) header() *pb.ResponseHeader {
	c := s.opts.Cluster
	return &pb.ResponseHeader{ClusterId: c.ID, MemberId: c.Member, RaftTerm: c.Term()}
}

func (s *Server) members() []*pb.Member {
	if s.opts.Members != nil {
		return s.opts.Members.Members()
	}
	return s.opts.Cluster.Members()
}

var errSharedDatastore = status.Error(codes.FailedPrecondition, "keelson: servers on a shared database have no member list to change: start a server with this --datastore to add it, and stop a server to remove it")

func (s *Server) member(id uint64) *pb.Member {
	members := s.members()
	if i := slices.IndexFunc(members, func(m *pb.Member) bool { return m.ID == id }); i >= 0 {
		return members[i]
	}
	return nil
}

func (s *clusterServer) known(id uint64) bool { return s.member(id) != nil }

func (s *clusterServer) MemberList(ctx context.Context, r *pb.MemberListRequest) (*pb.MemberListResponse, error) {
	if r.Linearizable {
		if _, err := s.opts.Store.Linearizable(ctx); err != nil {
			return nil, grpcError(err)
		}
		if members := s.opts.Members; members != nil {
			if err := members.AwaitMembersInEffect(ctx); err != nil {
				return nil, grpcError(err)
			}
		}
	}
	return &pb.MemberListResponse{Header: s.header(), Members: s.members()}, nil
}

// MemberAdd adds a member to a Raft cluster. It always fails if the server has no Raft, or if Cluster.CannotGrow is set.
func (s *clusterServer) MemberAdd(ctx context.Context, r *pb.MemberAddRequest) (*pb.MemberAddResponse, error) {
	urls, ok := peerURLs(r.PeerURLs)
	if !ok {
		return nil, rpctypes.ErrGRPCMemberBadURLs
	}
	if s.opts.Members != nil && !s.opts.Cluster.CannotGrow {
		return s.add(ctx, &pb.Member{PeerURLs: urls, IsLearner: r.IsLearner})
	}
	for _, m := range s.members() {
		for _, u := range m.PeerURLs {
			if slices.Contains(urls, u) {
				return nil, rpctypes.ErrGRPCPeerURLExist
			}
		}
	}
	if s.opts.Cluster.CannotGrow {
		return nil, status.Error(codes.FailedPrecondition, "keelson: no member can be added to a server that is in memory, embedded, hosted, or started as kine or with --sync=relaxed")
	}
	if s.opts.Cluster.Equal {
		return nil, errSharedDatastore
	}
	return nil, rpctypes.ErrGRPCMemberNotEnoughStarted
}

func (s *clusterServer) add(ctx context.Context, m *pb.Member) (*pb.MemberAddResponse, error) {
	if err := s.opts.Members.RefusesAdd(); err != nil { // the advice of the other checks would mislead
		return nil, err
	}
	if _, err := s.checkSize(m); err != nil {
		return nil, err
	}
	m.ID = uint64(membership.AddedMemberID(m.PeerURLs, s.opts.Machine.Now()))
	r := &mvcc.AddMember{Member: m, MaxLearners: s.opts.MaxLearners, Strict: s.opts.StrictReconfigCheck}
	if err := s.mayAdd(r); err != nil {
		return nil, grpcError(err)
	}
	members, err := s.opts.Members.Change(ctx, r)
	if err != nil {
		return nil, grpcError(err)
	}
	return &pb.MemberAddResponse{Header: s.header(), Member: m, Members: members}, nil
}

// MemberRemove removes a member. Removing the last member fails with etcd's error "not enough started members" (gRPC code Unknown).
func (s *clusterServer) MemberRemove(ctx context.Context, r *pb.MemberRemoveRequest) (*pb.MemberRemoveResponse, error) {
	if s.opts.Members != nil {
		change := &mvcc.RemoveMember{ID: r.ID, Strict: s.opts.StrictReconfigCheck}
		if err := s.mayRemove(change); err != nil {
			return nil, grpcError(err)
		}
		members, err := s.opts.Members.Change(ctx, change)
		if err != nil {
			return nil, grpcError(err)
		}
		return &pb.MemberRemoveResponse{Header: s.header(), Members: members}, nil
	}
	if !s.known(r.ID) {
		return nil, rpctypes.ErrGRPCMemberNotFound
	}
	if len(s.members()) > 1 {
		return nil, errSharedDatastore
	}
	return nil, grpcError(mvcc.ErrNotEnoughStarted)
}

// MemberUpdate changes the peer URLs that MemberList shows.
func (s *clusterServer) MemberUpdate(ctx context.Context, r *pb.MemberUpdateRequest) (*pb.MemberUpdateResponse, error) {
	if s.opts.Members != nil {
		return s.update(ctx, r)
	}
	if !s.known(r.ID) {
		return nil, rpctypes.ErrGRPCMemberNotFound
	}
	if r.ID != s.opts.Cluster.Member {
		return nil, errSharedDatastore
	}
	if _, err := s.checkSize(r); err != nil {
		return nil, err
	}
	if err := s.opts.Cluster.Update(ctx, r.PeerURLs); err != nil {
		return nil, grpcError(err)
	}
	return &pb.MemberUpdateResponse{Header: s.header(), Members: s.members()}, nil
}

// update implements MemberUpdate for a Raft cluster. Like etcd, it does not sort the URLs.
func (s *clusterServer) update(ctx context.Context, r *pb.MemberUpdateRequest) (*pb.MemberUpdateResponse, error) {
	if _, err := s.checkSize(r); err != nil {
		return nil, err
	}
	if _, ok := peerURLs(r.PeerURLs); !ok && s.known(r.ID) {
		return nil, rpctypes.ErrGRPCMemberBadURLs
	}
	if err := s.opts.Members.RefusesUpdate(); err != nil {
		return nil, err
	}
	members, err := s.opts.Members.Change(ctx, &mvcc.UpdateMember{ID: r.ID, PeerURLs: r.PeerURLs})
	if err != nil {
		return nil, grpcError(err)
	}
	return &pb.MemberUpdateResponse{Header: s.header(), Members: members}, nil
}

// MemberPromote makes a learner a voter. It must run on the leader, because only the leader knows the learner's progress.
func (s *clusterServer) MemberPromote(ctx context.Context, r *pb.MemberPromoteRequest) (*pb.MemberPromoteResponse, error) {
	if s.opts.Members == nil {
		if !s.known(r.ID) {
			return nil, rpctypes.ErrGRPCMemberNotFound
		}
		return nil, rpctypes.ErrGRPCMemberNotLearner
	}
	change := &mvcc.PromoteMember{ID: r.ID, Strict: s.opts.StrictReconfigCheck}
	if err := s.mayPromote(change); err != nil {
		return nil, grpcError(err)
	}
	members, err := s.opts.Members.Change(ctx, change)
	if err != nil {
		return nil, grpcError(err)
	}
	return &pb.MemberPromoteResponse{Header: s.header(), Members: members}, nil
}

// Members is one server's view of the members of a Raft cluster. Implementations must be safe for concurrent use.
type Members interface {
	// Members returns the current members as recorded in the log, sorted by ID. The caller must not change them.
	Members() []*pb.Member
	// ActiveSince returns when the current connection to a member began, or the zero time if there is none.
	ActiveSince(id uint64) time.Time
	// Progress returns how much of the leader's log a member has. It returns mvcc.ErrMemberNotFound for an unknown member, and
	// drivers.ErrNotLeader on a follower.
	Progress(id uint64) (Progress, error)
	// Change commits an mvcc.AddMember, RemoveMember, PromoteMember or UpdateMember on the leader. It waits until the change is in
	// effect, so that the next change can follow at once. It returns the new member list.
	Change(ctx context.Context, request any) ([]*pb.Member, error)
	// MoveLeader is called on the leader. It returns when the given voter has become the leader, or ctx ends.
	MoveLeader(ctx context.Context, id uint64) error
	// AwaitMembersInEffect waits until the members in the log are in effect, which may be some time after the log has them.
	AwaitMembersInEffect(context.Context) error
	// RefusesAdd and RefusesUpdate return why no client may add a member, or change a peer URL. Usually they return nil.
	RefusesAdd() error
	RefusesUpdate() error
	// LacksData reports whether this server's copy may be empty or partial. It may then lack the users too.
	LacksData() bool
}

// Progress holds the last Raft index that a member is known to have (Match), and the leader's last index (Last).
type Progress struct{ Match, Last uint64 }

var errNotReady = errors.New("etcdv3: the learner has not caught up")

// errUnhealthy refuses a member change that would leave too few connected voters.
var errUnhealthy = errors.New("etcdv3: too few members that vote are connected")

// These limits are the same as in etcd.
const (
	// healthInterval is how long a member must have been connected to count as healthy.
	healthInterval = 5 * time.Second
	// readyPercent is how much of the leader's log a learner must have to be promoted.
	readyPercent = 90
)

// The table below lists the checks of each request in order, with their errors. It follows this code of etcd:
// api/v3rpc/member.go, EtcdServer.AddMember and its siblings, RaftCluster.ValidateConfigurationChange, and v3rpc's
// togRPCError. The checks that run at commit are in package mvcc.
//
// The checks marked † make sure that a quorum remains after the change. --strict-reconfig-check=false skips them all.
// MemberAdd skips its first † check when it adds a learner. MemberRemove skips both of its † checks when it removes a learner.
// When it removes a disconnected voter, MemberRemove skips only its second † check.
//
//	MemberAdd      a URL is invalid                  InvalidArgument     given member URLs are invalid
//	               † too few voters have started     Unknown             re-configuration failed due to not enough started members
//	               † too few voters are connected    Unavailable         unhealthy cluster
//	               a removed member had the new id   NotFound            member not found
//	               the new id is in use              FailedPrecondition  member ID already exist
//	               a peer URL is in use              FailedPrecondition  Peer URLs already exists
//	               --max-learners would be exceeded  FailedPrecondition  too many learner members in cluster
//	MemberRemove   † too few others have started     Unknown             re-configuration failed due to not enough started members
//	               † too few others are connected    Unavailable         unhealthy cluster
//	               the member is removed or unknown  NotFound            member not found
//	MemberPromote  the leader does not know the id   NotFound            member not found
//	               learner has < 90 % of the log     FailedPrecondition  can only promote a learner member which is in sync with leader
//	               † too few voters have started     Unknown             re-configuration failed due to not enough started members
//	               the member is removed or unknown  NotFound            member not found
//	               the member is already a voter     FailedPrecondition  can only promote a learner member
//	MemberUpdate   the member is removed or unknown  NotFound            member not found
//	               another member has the peer URL   FailedPrecondition  Peer URLs already exists
//	MoveLeader     this server is not the leader     FailedPrecondition  not leader
//	               target is unknown or a learner    FailedPrecondition  bad leader transferee
//	               ctx ends                          Unknown             request timed out, leader transfer took too long
//
// Every error text begins with "etcdserver: ". A member counts as connected after five seconds of connection. This server
// always counts as connected.
// A new member's id is computed from its URLs and the time in seconds, so a repeated request can get the same id.
// Clients may send a member change to a follower. The follower forwards the request, and the leader does the checks.
//
// Unlike etcd, MemberUpdate also refuses invalid URLs. etcd accepts such URLs, and then all other members exit.

// peerURLs returns the URLs trimmed and sorted, and reports whether they are valid.
func peerURLs(given []string) (urls []string, ok bool) {
	parsed, err := types.NewURLs(given)
	return parsed.StringSlice(), err == nil
}

// connected returns the number of voters, and how many of them have been connected for at least healthInterval.
func (s *clusterServer) connected() (voters, connected int) {
	since := time.Now().Add(-healthInterval)
	for _, m := range s.opts.Members.Members() {
		if m.IsLearner {
			continue
		}
		voters++
		t := s.opts.Members.ActiveSince(m.ID)
		if m.ID == s.opts.Cluster.Member || !t.IsZero() && t.Before(since) {
			connected++
		}
	}
	return voters, connected
}

// mayAdd does the checks of --strict-reconfig-check for MemberAdd. The connected voters must form a quorum even while the new member is
// down. A cluster with one voter is exempt, because such a cluster could otherwise never grow.
func (s *clusterServer) mayAdd(r *mvcc.AddMember) error {
	if !r.Strict {
		return nil
	}
	if err := r.Ready(s.opts.Members.Members()); err != nil {
		return err
	}
	if voters, connected := s.connected(); voters != 1 && connected < (voters+1)/2+1 {
		return errUnhealthy
	}
	return nil
}

// mayRemove does the checks of --strict-reconfig-check for MemberRemove. It skips the check of connected voters if the member to remove
// is down, because that removal cannot harm the quorum.
func (s *clusterServer) mayRemove(r *mvcc.RemoveMember) error {
	learner := func(m *pb.Member) bool { return m.ID == r.ID && m.IsLearner }
	if !r.Strict || slices.ContainsFunc(s.opts.Members.Members(), learner) {
		return nil
	}
	if err := r.Ready(s.opts.Members.Members()); err != nil {
		return err
	}
	if r.ID != s.opts.Cluster.Member && s.opts.Members.ActiveSince(r.ID).IsZero() {
		return nil
	}
	if voters, connected := s.connected(); connected-1 < 1+(voters-1)/2 {
		return errUnhealthy
	}
	return nil
}

// mayPromote checks that a learner has caught up. The check works only on the leader.
func (s *clusterServer) mayPromote(r *mvcc.PromoteMember) error {
	p, err := s.opts.Members.Progress(r.ID)
	if err != nil {
		return err
	}
	if float64(p.Match)/float64(p.Last) < readyPercent/100.0 {
		return errNotReady
	}
	if !r.Strict {
		return nil
	}
	return r.Ready(s.opts.Members.Members())
}

// sizeServer implements keelson.v1.Membership. Its methods must run on the leader.
type sizeServer struct {
	*Server
	sizepb.UnsafeMembershipServer
}

func (s *sizeServer) Size(ctx context.Context, _ *sizepb.SizeRequest) (*sizepb.ClusterSize, error) {
	if s.opts.Sizer == nil {
		return nil, s.unmanaged()
	}
	// A deposed leader must not answer: its old size would look like somebody else's change.
	if _, err := s.opts.Store.Linearizable(ctx); err != nil {
		return nil, grpcError(err)
	}
	return s.answer(s.opts.Sizer.Size(ctx))
}

func (s *sizeServer) Resize(ctx context.Context, r *sizepb.ResizeRequest) (*sizepb.ClusterSize, error) {
	if r.Members < 1 || r.Members > membership.MaxSize {
		return nil, status.Errorf(codes.InvalidArgument, "keelson: the size must be from 1 to %d, not %d", membership.MaxSize, r.Members)
	}
	if s.opts.Sizer == nil {
		return nil, s.unmanaged()
	}
	return s.answer(s.opts.Sizer.Resize(ctx, int(r.Members)))
}

func (s *sizeServer) answer(size membership.Size, err error) (*sizepb.ClusterSize, error) {
	switch {
	case errors.Is(err, membership.ErrUnmanaged):
		return nil, s.unmanaged()
	case err != nil:
		return nil, grpcError(err)
	}
	return &sizepb.ClusterSize{
		Wanted: int32(size.Wanted), Voters: int32(size.Voters), Founding: size.Founding,
		Leaving: size.Leaving, Missing: size.Missing, Obstacle: size.Obstacle,
	}, nil
}

// unmanaged returns the reason why this store has no wanted size.
func (s *sizeServer) unmanaged() error {
	switch {
	case s.opts.Cluster.CannotGrow:
		return status.Error(codes.FailedPrecondition, "keelson: a server that is in memory, embedded, hosted, or started as kine or with --sync=relaxed has no wanted size, and cannot get members")
	case s.opts.Cluster.Equal:
		return errSharedDatastore
	}
	return status.Error(codes.FailedPrecondition, "keelson: "+membership.ErrUnmanaged.Error())
}

package etcdv3

import (
	"context"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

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

package etcdv3

import (
	"context"
	"errors"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/protocol/sizepb"
	"github.com/keelson-io/keelson/server/membership"
)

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

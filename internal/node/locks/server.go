package locks

import (
	"context"

	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"google.golang.org/grpc"
)

// lockServer wraps etcd's lock service so that Stop cancels its calls.
type lockServer struct {
	v3lockpb.LockServer
	s *Services
}

func (l *lockServer) Lock(ctx context.Context, r *v3lockpb.LockRequest) (*v3lockpb.LockResponse, error) {
	return call(ctx, l.s, r, l.lock)
}

func (l *lockServer) lock(ctx context.Context, r *v3lockpb.LockRequest) (*v3lockpb.LockResponse, error) {
	t, client := l.s.newTicket()
	resp, err := v3lock.NewLockServer(client).Lock(ctx, r)
	if err != nil {
		t.giveUp(ctx)
	}
	return resp, err
}

func (l *lockServer) Unlock(ctx context.Context, r *v3lockpb.UnlockRequest) (*v3lockpb.UnlockResponse, error) {
	return call(ctx, l.s, r, l.LockServer.Unlock)
}

// electionServer wraps etcd's election service so that Stop cancels its calls.
type electionServer struct {
	v3electionpb.ElectionServer
	s *Services
}

func (e *electionServer) Campaign(ctx context.Context, r *v3electionpb.CampaignRequest) (*v3electionpb.CampaignResponse, error) {
	return call(ctx, e.s, r, e.campaign)
}

func (e *electionServer) campaign(ctx context.Context, r *v3electionpb.CampaignRequest) (*v3electionpb.CampaignResponse, error) {
	t, client := e.s.newTicket()
	resp, err := v3election.NewElectionServer(client).Campaign(ctx, r)
	if err == nil {
		err = t.confirm(ctx)
	}
	if err != nil {
		t.giveUp(ctx)
		return nil, err
	}
	return resp, nil
}

func (e *electionServer) Proclaim(ctx context.Context, r *v3electionpb.ProclaimRequest) (*v3electionpb.ProclaimResponse, error) {
	return call(ctx, e.s, r, e.ElectionServer.Proclaim)
}

func (e *electionServer) Leader(ctx context.Context, r *v3electionpb.LeaderRequest) (*v3electionpb.LeaderResponse, error) {
	return call(ctx, e.s, r, e.ElectionServer.Leader)
}

func (e *electionServer) Resign(ctx context.Context, r *v3electionpb.ResignRequest) (*v3electionpb.ResignResponse, error) {
	return call(ctx, e.s, r, e.ElectionServer.Resign)
}

func (e *electionServer) Observe(r *v3electionpb.LeaderRequest, stream v3electionpb.Election_ObserveServer) error {
	ctx, end, err := e.s.begin(stream.Context())
	if err != nil {
		return err
	}
	defer end()
	err = e.ElectionServer.Observe(r, &bounded{ServerStreamingServer: stream, ctx: ctx})
	return e.s.reason(stream.Context(), err)
}

// bounded replaces a stream's context, so that Stop can cancel the stream.
type bounded struct {
	grpc.ServerStreamingServer[v3electionpb.LeaderResponse]
	ctx context.Context
}

func (b *bounded) Context() context.Context { return b.ctx }

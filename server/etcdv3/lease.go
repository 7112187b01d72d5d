package etcdv3

import (
	"context"
	"errors"
	"io"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/contain"
	"github.com/keelson-io/keelson/sqllog"
)

type leaseServer struct {
	*Server
	pb.UnsafeLeaseServer
}

func (s *leaseServer) LeaseGrant(ctx context.Context, r *pb.LeaseGrantRequest) (*pb.LeaseGrantResponse, error) {
	if err := s.checkQuota(ctx, r); err != nil {
		return nil, err
	}
	return committed[*pb.LeaseGrantResponse](ctx, s.Server, r)
}

func (s *leaseServer) LeaseRevoke(ctx context.Context, r *pb.LeaseRevokeRequest) (*pb.LeaseRevokeResponse, error) {
	return committed[*pb.LeaseRevokeResponse](ctx, s.Server, r)
}

func (s *leaseServer) LeaseTimeToLive(ctx context.Context, r *pb.LeaseTimeToLiveRequest) (*pb.LeaseTimeToLiveResponse, error) {
	ix, err := s.opts.Store.Linearizable(ctx)
	if err != nil {
		return nil, grpcError(err)
	}
	if !s.opts.Lessor.Counting() {
		// The lease timers are not running: this server has just won or lost the leadership. ErrNotLeader makes Server.route retry.
		return nil, grpcError(drivers.ErrNotLeader)
	}
	resp := &pb.LeaseTimeToLiveResponse{ID: r.ID, TTL: -1}
	left, counting := s.opts.Lessor.Remaining(r.ID)
	if l := ix.Lease(r.ID); l != nil && counting {
		resp.TTL, resp.GrantedTTL = int64(left.Seconds()), l.TTL
		if r.Keys {
			if err := ix.CheckReadLease(sqllog.CallerOf(ctx), l); err != nil {
				return nil, grpcError(err)
			}
			for k := range l.Keys() {
				resp.Keys = append(resp.Keys, []byte(k))
			}
		}
	}
	resp.Header = s.fill(nil)
	return resp, nil
}

func (s *leaseServer) LeaseLeases(ctx context.Context, _ *pb.LeaseLeasesRequest) (*pb.LeaseLeasesResponse, error) {
	ix, err := s.opts.Store.Linearizable(ctx)
	if err != nil {
		return nil, grpcError(err)
	}
	caller := sqllog.CallerOf(ctx)
	all := ix.CheckRoot(caller) == nil
	var ids []int64
	for l := range ix.Leases() {
		if !all {
			if err := ix.CheckReadLease(caller, l); err != nil {
				return nil, grpcError(err)
			}
		}
		ids = append(ids, l.ID)
	}
	resp := &pb.LeaseLeasesResponse{Header: s.fill(nil)}
	for _, id := range s.opts.Lessor.ByDeadline(ids) {
		resp.Leases = append(resp.Leases, &pb.LeaseStatus{ID: id})
	}
	return resp, nil
}

// mayRenew checks that the client has permission to write every key of a lease.
func (s *leaseServer) mayRenew(ctx context.Context, id int64) error {
	if !s.opts.Store.Index().AuthEnabled() {
		return nil
	}
	caller, ix, err := s.caller(ctx) // the token may have expired since the last renewal
	if err != nil {
		return err
	}
	l := ix.Lease(id)
	if l == nil {
		return ix.CheckCaller(caller)
	}
	return ix.CheckWriteLease(caller, l)
}

func (s *leaseServer) LeaseKeepAlive(stream pb.Lease_LeaseKeepAliveServer) error {
	done := make(chan error, 1)
	go func() { done <- contain.Call(stream.Context(), func() error { return s.keepAlive(stream) }) }()
	select {
	case err := <-done:
		return err
	case <-s.opts.Stopping:
		return rpctypes.ErrGRPCStopped
	case <-stream.Context().Done():
		return grpcError(stream.Context().Err())
	}
}

// renewalsAtOnce limits the renewals of one stream that are not answered yet. At the limit the server reads no more requests.
const renewalsAtOnce = 256

// renewal is the outcome of one request of a stream. Its fields are set before done is closed.
type renewal struct {
	done chan struct{}
	resp any
	err  error
}

// keepAlive answers in the order of the requests, but does not renew one lease after the other. Each renewal may wait for a distant
// leader, a majority, a database or the source of a standby, and a client renews all its leases on one stream.
func (s *leaseServer) keepAlive(stream pb.Lease_LeaseKeepAliveServer) error {
	ctx, cancel := context.WithCancel(stream.Context())
	defer cancel()
	begun := make(chan *renewal, s.opts.Machine.Size(renewalsAtOnce)-1) // the loop below holds one more
	var ended error
	go func() {
		defer close(begun)
		ended = contain.Call(ctx, func() error { return s.beginRenewals(ctx, stream, begun) })
	}()
	for r := range begun {
		<-r.done
		if r.err != nil {
			return r.err
		}
		if err := stream.SendMsg(r.resp); err != nil {
			return err
		}
	}
	return ended
}

func (s *leaseServer) beginRenewals(ctx context.Context, stream pb.Lease_LeaseKeepAliveServer, begun chan<- *renewal) error {
	for {
		req, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}
		r := &renewal{done: make(chan struct{})}
		select {
		case begun <- r:
		case <-ctx.Done():
			return grpcError(ctx.Err())
		}
		go func() {
			defer close(r.done)
			r.err = contain.Call(ctx, func() (err error) {
				r.resp, err = s.answerRenewal(ctx, req)
				return err
			})
		}()
	}
}

func (s *leaseServer) answerRenewal(ctx context.Context, r *pb.LeaseKeepAliveRequest) (_ any, err error) {
	if resp, passed, err := s.relay(ctx, pb.Lease_LeaseKeepAlive_FullMethodName, r); passed {
		return resp, err
	}
	// Build the header first. If the renewal then succeeds, the lease was certainly alive at the header's revision.
	resp := &pb.LeaseKeepAliveResponse{ID: r.ID, Header: s.fill(nil)}
	if err := s.mayRenew(ctx, r.ID); err != nil {
		return nil, grpcError(err)
	}
	resp.TTL, err = s.renew(ctx, r.ID)
	return resp, err
}

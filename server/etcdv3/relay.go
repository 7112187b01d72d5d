package etcdv3

import (
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
)

// Relay passes calls to the source of a standby. A method that reports false has done nothing, and the store answers the call itself.
type Relay interface {
	// Active reports whether calls may have to be passed on. It must be cheap.
	Active() bool
	// Version returns the version that Status must report instead of the server's own, or "".
	Version() string
	// Unary passes on a unary call, or one request of a LeaseKeepAlive stream.
	Unary(ctx context.Context, method string, req any) (resp any, passed bool, err error)
	// Stream passes on a stream. It gives each header to relabel before it sends it.
	Stream(method string, ss grpc.ServerStream, relabel func(*pb.ResponseHeader)) (passed bool, err error)
}

func (s *Server) relays() bool { return s.opts.Relay != nil && s.opts.Relay.Active() }

// relayToSource is the step at which a standby has its source answer a call.
func (s *Server) relayToSource(ctx context.Context, c *unaryCall) (any, error) {
	if resp, passed, err := s.relay(ctx, c.method, c.req); passed {
		return resp, err
	}
	return c.next(ctx)
}

func (s *Server) relay(ctx context.Context, method string, req any) (resp any, passed bool, err error) {
	if !s.relays() {
		return nil, false, nil
	}
	resp, passed, err = s.opts.Relay.Unary(ctx, method, req)
	if r, ok := resp.(interface{ GetHeader() *pb.ResponseHeader }); ok && err == nil {
		s.relabel(r.GetHeader())
	}
	return resp, passed, grpcError(err)
}

func (s *Server) relayStream(method string, ss grpc.ServerStream) (passed bool, err error) {
	if !s.relays() {
		return false, nil
	}
	err = s.until(func(ss grpc.ServerStream) (err error) {
		passed, err = s.opts.Relay.Stream(method, ss, s.relabel)
		return grpcError(err)
	}, s.opts.Stopping, rpctypes.ErrGRPCStopped)(ss)
	return passed, err
}

// relabel puts this server's IDs into a header of the source. So clients see the same cluster before and after the cutover.
func (s *Server) relabel(h *pb.ResponseHeader) {
	if c := &s.opts.Cluster; h != nil {
		h.ClusterId, h.MemberId, h.RaftTerm = c.ID, c.Member, c.Term()
	}
}

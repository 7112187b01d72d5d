package etcdv3

import (
	"context"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"

	"github.com/keelson-io/keelson/internal/base/wait"
)

// aboutKeys reports whether a corrupt server must refuse a method. Such a server refuses the same methods as etcd under a CORRUPT
// alarm. It also refuses all key reads and watches.
func aboutKeys(method string) bool {
	switch method {
	case pb.Lease_LeaseGrant_FullMethodName, pb.Lease_LeaseRevoke_FullMethodName, pb.Watch_Watch_FullMethodName:
		return true
	}
	return strings.HasPrefix(method, "/"+pb.KV_ServiceDesc.ServiceName+"/") || strings.HasPrefix(method, historyService)
}

// historyService is the method prefix of Keelson's own History service.
const historyService = "/keelson.v1.History/"

// corrupted reports whether a CORRUPT alarm names this server.
func (s *Server) corrupted() bool {
	return s.opts.Corrupted != nil && wait.Closed(s.opts.Corrupted())
}

// refuseIfCorrupt is the step that keeps a server from answering with data that differ from the other members'.
func (s *Server) refuseIfCorrupt(ctx context.Context, c *unaryCall) (any, error) {
	switch {
	case !aboutKeys(c.method) || !s.corrupted():
		return c.next(ctx)
	case s.opts.ForMembers:
		return nil, s.refusal()
	}
	return nil, rpctypes.ErrGRPCCorrupt
}

// refusal returns the error with which a corrupt server answers another member. Usually the error makes that member retry with the
// next leader. If the CORRUPT alarm names all members, or is a fence, no leader can help, so the error is ErrGRPCCorrupt.
func (s *Server) refusal() error {
	if ix := s.opts.Store.Index(); ix.Corrupt(0) || ix.Fenced() {
		return rpctypes.ErrGRPCCorrupt
	}
	return errNotLeading
}

// untilCorrupt ends a stream when a CORRUPT alarm names this server. It applies only to methods for which aboutKeys is true.
func (s *Server) untilCorrupt(method string, serve serveStream) serveStream {
	if s.opts.Corrupted == nil || !aboutKeys(method) {
		return serve
	}
	if s.corrupted() {
		return func(grpc.ServerStream) error { return rpctypes.ErrGRPCCorrupt }
	}
	return s.until(serve, s.opts.Corrupted(), rpctypes.ErrGRPCCorrupt)
}

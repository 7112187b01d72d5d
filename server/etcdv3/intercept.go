package etcdv3

import (
	"context"
	"errors"
	"time"
	"unicode/utf8"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"github.com/keelson-io/keelson/internal/protocol/bugreportpb"
	"github.com/keelson-io/keelson/internal/protocol/sizepb"
	"github.com/keelson-io/keelson/internal/protocol/usagepb"
)

// clientVersion returns the API version that the client reports, for metrics.
func clientVersion(ctx context.Context) (string, error) {
	vs := metadata.ValueFromIncomingContext(ctx, rpctypes.MetadataClientAPIVersionKey)
	if len(vs) == 0 {
		return "unknown", nil
	}
	if !utf8.ValidString(vs[0]) {
		return "", rpctypes.ErrGRPCInvalidClientAPIVersion
	}
	return vs[0], nil
}

func (s *Server) lacksData() bool { return s.opts.Members != nil && s.opts.Members.LacksData() }

func (s *Server) learnerServes(ctx context.Context, req any) bool {
	switch r := req.(type) {
	case *pb.StatusRequest, *sizepb.SizeRequest, *sizepb.ResizeRequest:
		return true
	case *pb.AuthenticateRequest, *pb.MemberListRequest:
		return len(metadata.ValueFromIncomingContext(ctx, sizepb.MetadataKey)) > 0
	case *usagepb.OverviewRequest:
		return !s.lacksData() // without its data it knows no users
	case *pb.RangeRequest:
		return r.Serializable && !s.lacksData()
	}
	return false
}

// copiesOut reports whether a method is a stream for root that every member serves, once it has the data and so knows the users.
func copiesOut(method string) bool {
	return method == pb.Maintenance_Snapshot_FullMethodName || method == bugreportpb.BugReport_Files_FullMethodName
}

// awaitData keeps a new member from answering from its empty store, which also has no users yet.
func (s *Server) awaitData(ctx context.Context, method string) error {
	if s.opts.AwaitData == nil || !aboutKeys(method) && !copiesOut(method) {
		return nil
	}
	return grpcError(s.opts.AwaitData(ctx))
}

func (s *Server) learner() bool { return s.opts.Learner != nil && s.opts.Learner() }

func (s *Server) mayLoseLeader() bool { return s.opts.Members != nil || s.opts.LeaderLost != nil }

// wantsLeader reports whether the client asks that its calls fail while there is no leader. The result is false if there always is one.
func (s *Server) wantsLeader(ctx context.Context) bool {
	vs := metadata.ValueFromIncomingContext(ctx, rpctypes.MetadataRequireLeaderKey)
	return s.mayLoseLeader() && len(vs) > 0 && vs[0] == rpctypes.MetadataHasLeader
}

func (s *Server) stream(srv any, ss grpc.ServerStream, info *grpc.StreamServerInfo, handler grpc.StreamHandler) error {
	start := time.Now()
	if s.learner() && (!copiesOut(info.FullMethod) || s.lacksData()) {
		return rpctypes.ErrGRPCNotSupportedForLearner
	}
	version, err := clientVersion(ss.Context())
	if err != nil {
		return err
	}
	s.opts.Observe.Started("stream", info.FullMethod, version)
	serve := serveStream(func(ss grpc.ServerStream) error {
		if err := s.awaitData(ss.Context(), info.FullMethod); err != nil {
			return err
		}
		if passed, err := s.relayStream(info.FullMethod, ss); passed {
			return err
		}
		ctx, err := s.admit(ss.Context(), info.FullMethod)
		if err != nil {
			return err
		}
		return handler(srv, endingStream{ss, ctx})
	})
	if s.wantsLeader(ss.Context()) {
		serve = s.untilLeaderLost(serve)
	}
	err = s.counting(info.FullMethod, s.untilCorrupt(info.FullMethod, serve))(ss)
	s.opts.Observe.Handled("stream", info.FullMethod, err, time.Since(start))
	return err
}

// serveStream serves a stream until it ends.
type serveStream func(grpc.ServerStream) error

// endingStream is a stream with its own context, which can be canceled while the stream is still open.
type endingStream struct {
	grpc.ServerStream
	ctx context.Context
}

func (s endingStream) Context() context.Context { return s.ctx }

// until wraps serve. When the given channel is closed, the stream fails with the given error.
func (s *Server) until(serve serveStream, ended <-chan struct{}, why error) serveStream {
	return func(ss grpc.ServerStream) error {
		ctx, cancel := context.WithCancelCause(ss.Context())
		defer cancel(nil)
		defer s.signals.afterClose(ended, func() { cancel(why) })()
		err := serve(endingStream{ss, ctx})
		if errors.Is(context.Cause(ctx), why) {
			return why
		}
		return err
	}
}

// untilLeaderLost refuses a new stream while no leader is known. It ends an open stream after a long time without a leader.
func (s *Server) untilLeaderLost(serve serveStream) serveStream {
	if s.opts.Cluster.Leader() == 0 {
		return func(grpc.ServerStream) error { return rpctypes.ErrGRPCNoLeader }
	}
	if s.opts.LeaderLost == nil {
		return serve
	}
	return s.until(serve, s.opts.LeaderLost(), rpctypes.ErrGRPCNoLeader)
}

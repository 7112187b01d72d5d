package etcdv3

import (
	"context"
	"errors"
	"log/slog"
	"time"
	"unicode/utf8"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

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

func (s *Server) unary(ctx context.Context, req any, info *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (any, error) {
	start := time.Now()
	if s.learner() && !s.learnerServes(ctx, req) {
		return nil, rpctypes.ErrGRPCNotSupportedForLearner
	}
	version, err := clientVersion(ctx)
	if err != nil {
		return nil, err
	}
	s.opts.Observe.Started("unary", info.FullMethod, version)
	if s.mayLoseLeader() && s.opts.Cluster.Leader() == 0 && s.wantsLeader(ctx) {
		s.opts.Observe.Handled("unary", info.FullMethod, rpctypes.ErrGRPCNoLeader, time.Since(start))
		return nil, rpctypes.ErrGRPCNoLeader
	}
	if err := s.awaitData(ctx, info.FullMethod); err != nil {
		s.opts.Observe.Handled("unary", info.FullMethod, err, time.Since(start))
		return nil, err
	}
	if share := s.opts.Share; share != nil {
		size := decodedBytes(ctx, req)
		share.Hold(size)
		defer share.Hold(-size)
		share.Work(ctx, s.scanCost(req))
		start = time.Now()
	}
	ctx, client := s.identify(ctx, info.FullMethod)
	if charged, err := s.awaitRate(ctx, req); err != nil {
		client.called(req, nil, time.Now())
		s.opts.Observe.Handled("unary", info.FullMethod, err, 0)
		return nil, err
	} else if charged {
		start = time.Now() // a wait for a quota must not make the server look slow
	}
	claim := s.claimFor(ctx, req)
	defer claim.done()
	if claim.unasked > 0 {
		defer s.opts.Share.Hold(-claim.unasked)
		if err := s.holdAnswer(claim.unasked); err != nil {
			client.called(req, nil, time.Now())
			s.opts.Observe.Handled("unary", info.FullMethod, err, 0)
			return nil, err
		}
	}
	resp, err := s.routeWhenReady(ctx, claim, req, func(ctx context.Context, req any) (any, error) {
		if resp, passed, err := s.relay(ctx, info.FullMethod, req); passed {
			return resp, err
		}
		return s.routeAndLog(ctx, req, info.FullMethod, s.admitting(info.FullMethod, handler))
	})
	took := time.Since(start)
	client.called(req, resp, start.Add(took))
	s.opts.Observe.Handled("unary", info.FullMethod, err, took)
	if took > s.opts.SlowRequest || s.opts.Logger.Enabled(ctx, slog.LevelDebug) {
		s.logRequest(ctx, info.FullMethod, req, resp, err, took)
	}
	s.logApply(ctx, req, resp, err, took)
	if err != nil {
		s.noteStranger(ctx, req, err)
		return resp, err
	}
	return s.hold(ctx, claim, resp)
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

// logRequest logs the keys and sizes of a request, never a value. The message and the first fields are etcd's.
func (s *Server) logRequest(ctx context.Context, method string, req, resp any, err error, took time.Duration) {
	level := slog.LevelDebug
	if took > s.opts.SlowRequest {
		level = slog.LevelWarn
	}
	attrs := []slog.Attr{
		slog.Time("start time", time.Now().Add(-took)), slog.Duration("time spent", took),
		slog.String("remote", remote(ctx)), slog.String("response type", method),
	}
	if err != nil {
		resp = nil
	}
	attrs = append(append(attrs, requestStats(req, resp)...), describe(req)...)
	if err != nil {
		attrs = append(attrs, slog.Any("error", err))
	}
	s.opts.Logger.LogAttrs(ctx, level, "request stats", attrs...)
}

// requestStats returns etcd's counts and sizes of a request and its response. resp is nil if the call has failed.
func requestStats(req, resp any) []slog.Attr {
	requests, requestSize, responses, responseSize := 0, -1, int64(0), 0
	content := requestContent(req)
	if m, ok := req.(proto.Message); ok && content != "" { // the size of another request could tell the length of a password
		requestSize = proto.Size(m)
	}
	if m, ok := resp.(proto.Message); ok {
		responseSize = proto.Size(m)
	}
	if _, ok := req.(*pb.PutRequest); ok {
		requests = 1
	}
	switch m := resp.(type) {
	case *encoded:
		responses, responseSize = int64(m.kvs), m.size
	case *pb.DeleteRangeResponse:
		responses = m.GetDeleted()
	case *pb.TxnResponse:
		requests = len(m.GetResponses())
	}
	return []slog.Attr{
		slog.Int("request count", requests), slog.Int("request size", requestSize),
		slog.Int64("response count", responses), slog.Int("response size", responseSize), slog.String("request content", content),
	}
}

// requestContent returns etcd's text for a request for keys. Values are replaced by their sizes.
func requestContent(req any) string {
	switch r := req.(type) {
	case *pb.RangeRequest:
		return r.String()
	case *pb.DeleteRangeRequest:
		return r.String()
	case *pb.PutRequest:
		return pb.NewLoggablePutRequest(r).String()
	case *pb.TxnRequest:
		return pb.NewLoggableTxnRequest(r).String()
	}
	return ""
}

// describe returns fields for the requests that have no requestContent.
func describe(req any) []slog.Attr {
	switch r := req.(type) {
	case *pb.CompactionRequest:
		return []slog.Attr{slog.Int64("revision", r.Revision), slog.Bool("physical", r.Physical)}
	case *pb.AuthRoleGrantPermissionRequest:
		return []slog.Attr{
			slog.String("name", r.Name), slog.String("key", string(r.Perm.GetKey())), slog.String("range_end", string(r.Perm.GetRangeEnd())),
		}
	case interface{ GetName() string }: // other Auth requests: the user or role
		return []slog.Attr{slog.String("name", clipped(r.GetName()))}
	}
	return nil
}

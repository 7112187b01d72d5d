package etcdv3

import (
	"context"
	"errors"
	"strings"
	"sync"
	"time"
	"unicode/utf8"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/base/contain"
	"github.com/keelson-io/keelson/internal/base/wait"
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

// signals tells streams that a channel was closed. It needs one goroutine for each channel, instead of one for each stream.
type signals struct {
	mu  sync.Mutex
	all map[<-chan struct{}]*signal
}

type signal struct {
	closed    context.Context
	users     int
	abandoned chan struct{}
}

// afterClose is like context.AfterFunc for a channel, which may be nil. The caller must call stop once.
func (s *signals) afterClose(channel <-chan struct{}, fn func()) (stop func()) {
	if channel == nil {
		return func() {}
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	one := s.all[channel]
	if one == nil {
		closed, announce := context.WithCancel(context.Background())
		one = &signal{closed: closed, abandoned: make(chan struct{})}
		go func() {
			defer announce()
			select {
			case <-channel:
			case <-one.abandoned:
			}
		}()
		if s.all == nil {
			s.all = map[<-chan struct{}]*signal{}
		}
		s.all[channel] = one
	}
	one.users++
	forget := context.AfterFunc(one.closed, fn)
	return func() {
		forget()
		s.mu.Lock()
		defer s.mu.Unlock()
		if one.users--; one.users == 0 {
			delete(s.all, channel)
			close(one.abandoned)
		}
	}
}

var errPanicked = status.Error(codes.Internal, "keelson: the store has failed: see the server's log")

// containing returns the options that pass every panic of a call to Options.OnPanic. gRPC runs these interceptors before the chained
// ones, and runs the codec outside of all.
func (s *Server) containing() []grpc.ServerOption {
	handler := s.opts.OnPanic
	if handler == nil {
		return nil
	}
	unary := func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (resp any, _ error) {
		ctx = contain.With(ctx, handler)
		err := contain.Call(ctx, func() (err error) {
			resp, err = next(ctx, req)
			return err
		})
		return resp, hidePanic(err)
	}
	stream := func(srv any, ss grpc.ServerStream, _ *grpc.StreamServerInfo, next grpc.StreamHandler) error {
		ctx := contain.With(ss.Context(), handler)
		return hidePanic(contain.Call(ctx, func() error { return next(srv, endingStream{ss, ctx}) }))
	}
	return []grpc.ServerOption{
		grpc.UnaryInterceptor(unary), grpc.StreamInterceptor(stream),
		grpc.ForceServerCodecV2(containedCodec{s.codec(), contain.With(context.Background(), handler)}),
	}
}

func hidePanic(err error) error {
	if err != nil && errors.As(err, new(*contain.Panic)) {
		return errPanicked
	}
	return err
}

type containedCodec struct {
	encoding.CodecV2
	guard context.Context
}

func (c containedCodec) Marshal(v any) (data mem.BufferSlice, _ error) {
	err := contain.Call(c.guard, func() (err error) {
		data, err = c.CodecV2.Marshal(v)
		return err
	})
	return data, hidePanic(err)
}

func (c containedCodec) Unmarshal(data mem.BufferSlice, v any) error {
	return hidePanic(contain.Call(c.guard, func() error { return c.CodecV2.Unmarshal(data, v) }))
}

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

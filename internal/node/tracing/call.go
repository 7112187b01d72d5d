package tracing

import (
	"context"
	"strings"
	"sync"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.opentelemetry.io/otel/attribute"
	otelcodes "go.opentelemetry.io/otel/codes"
	"go.opentelemetry.io/otel/propagation"
	"go.opentelemetry.io/otel/trace"
	"google.golang.org/genproto/googleapis/rpc/code"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/base/spans"
)

// ServerOptions returns the interceptors. gRPC runs them before the chained ones.
func (t *Tracer) ServerOptions() []grpc.ServerOption {
	return []grpc.ServerOption{grpc.UnaryInterceptor(t.unary), grpc.StreamInterceptor(t.stream)}
}

func (t *Tracer) unary(ctx context.Context, req any, info *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (any, error) {
	c := t.begin(incoming{ctx}, info.FullMethod)
	if c == nil {
		return handler(ctx, req)
	}
	c.received(req)
	resp, err := handler(spans.With(ctx, c), req)
	c.end(err)
	return resp, err
}

func (t *Tracer) stream(srv any, ss grpc.ServerStream, info *grpc.StreamServerInfo, handler grpc.StreamHandler) error {
	c := t.begin(incoming{ss.Context()}, info.FullMethod)
	if c == nil {
		return handler(srv, ss)
	}
	s := &stream{ServerStream: ss, call: c, ctx: ss.Context()}
	s.endless = info.IsClientStream || strings.HasSuffix(info.FullMethod, "/Watch") || strings.HasSuffix(info.FullMethod, "/Observe")
	if info.FullMethod == pb.KV_RangeStream_FullMethodName {
		s.ctx = spans.With(s.ctx, c)
	}
	err := handler(srv, s)
	c.end(err)
	return err
}

// Continue starts the span of a request that another member has forwarded. The caller must call end with the request's error.
func (t *Tracer) Continue(ctx context.Context, from spans.Remote, method string) (_ context.Context, end func(error)) {
	c := t.begin(propagation.MapCarrier{"traceparent": from.Parent, "tracestate": from.State}, method)
	if c == nil {
		return ctx, func(error) {}
	}
	return spans.With(ctx, c), c.end
}

// incoming is a propagation.TextMapCarrier that reads a call's metadata.
type incoming struct{ ctx context.Context }

func (incoming) Set(string, string) {}
func (incoming) Keys() []string     { return nil }

func (in incoming) Get(key string) string {
	if values := metadata.ValueFromIncomingContext(in.ctx, key); len(values) > 0 {
		return values[0]
	}
	return ""
}

// call has the spans of a sampled call. It implements spans.Recorder.
type call struct {
	tracer trace.Tracer
	rpc    trace.Span

	mu sync.Mutex
	// inner is the parent of the steps: the span of the operation, if the request has one, and otherwise rpc.
	inner       trace.Span
	steps       int
	seen, ended bool
}

// begin starts the span of a call, with the name and the attributes that it has in etcd. It returns nil if the call is not sampled.
func (t *Tracer) begin(headers propagation.TextMapCarrier, method string) *call {
	name := valid(strings.TrimPrefix(method, "/"))
	_, span := t.tracer.Start(t.propagator.Extract(context.Background(), headers), name, trace.WithSpanKind(trace.SpanKindServer))
	if !span.IsRecording() {
		return nil
	}
	span.SetAttributes(attribute.String("rpc.system.name", "grpc"), attribute.String("rpc.method", name))
	return &call{tracer: t.tracer, rpc: span, inner: span}
}

// parent returns the context for a child of c.inner. The caller must hold c.mu.
func (c *call) parent() context.Context { return trace.ContextWithSpan(context.Background(), c.inner) }

// received starts the span of the operation, for the call's first request.
func (c *call) received(req any) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.seen || c.ended {
		return
	}
	c.seen = true
	if name, attrs := operation(req); name != "" {
		_, c.inner = c.tracer.Start(c.parent(), name, trace.WithAttributes(attrs...))
	}
}

// Record implements spans.Recorder. It also works after the call has ended: a write that has timed out reports its steps late.
func (c *call) Record(s spans.Step) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.steps++; c.steps > spans.MaxSteps {
		return
	}
	_, span := c.tracer.Start(c.parent(), s.Name, trace.WithTimestamp(s.Start))
	if s.Requests > 0 {
		span.SetAttributes(attribute.Int("batch_requests", s.Requests))
	}
	span.End(trace.WithTimestamp(s.End))
}

// Remote serves spans.RemoteOf.
func (c *call) Remote() spans.Remote {
	c.mu.Lock()
	defer c.mu.Unlock()
	headers := propagation.MapCarrier{}
	propagation.TraceContext{}.Inject(c.parent(), headers)
	return spans.Remote{Parent: headers["traceparent"], State: headers["tracestate"]}
}

// end ends the spans. Only its first call counts.
func (c *call) end(err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.ended {
		return
	}
	c.ended = true
	st, ok := status.FromError(err)
	if !ok {
		st = status.FromContextError(err) // as gRPC does
	}
	c.rpc.SetAttributes(attribute.String("rpc.response.status_code", code.Code(st.Code()).String()))
	switch st.Code() { // the other codes blame the client
	case codes.Unknown, codes.DeadlineExceeded, codes.Unimplemented, codes.Internal, codes.Unavailable, codes.DataLoss:
		c.rpc.SetStatus(otelcodes.Error, valid(st.Message()))
	}
	c.inner.End()
	c.rpc.End()
}

// stream tells a call of its messages.
type stream struct {
	grpc.ServerStream
	call *call
	ctx  context.Context
	// endless is set if the stream lasts until the client ends it. Its span then ends at the first answer, or it would not be exported for
	// days.
	endless bool
}

func (s *stream) Context() context.Context { return s.ctx }

func (s *stream) RecvMsg(m any) error {
	err := s.ServerStream.RecvMsg(m)
	if r, ok := m.(*pb.RangeRequest); ok && err == nil {
		s.call.received(streamedRange{r})
	} else if err == nil {
		s.call.received(m)
	}
	return err
}

func (s *stream) SendMsg(m any) error {
	err := s.ServerStream.SendMsg(m)
	if s.endless {
		s.call.end(err)
	}
	return err
}

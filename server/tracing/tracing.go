// Package tracing turns gRPC calls and their steps (package spans) into OpenTelemetry spans, and sends those to a collector. It is the only
// package that imports OpenTelemetry. It knows nothing of flags or storage.
//
// These rules hold:
//
//   - No request waits for the collector. The queue of spans is bounded, and drops new spans when it is full.
//   - A span may have keys, but never a value, a password or a token.
//   - A call has a bounded number of spans. The span of a stream without a natural end stops at the first answer.
//   - The package sets no global variable of OpenTelemetry, and passes no export error to the global handler.
//
// A Tracer is safe for concurrent use.
package tracing

import (
	"context"
	"log/slog"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"
	"unicode/utf8"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.opentelemetry.io/otel/attribute"
	otelcodes "go.opentelemetry.io/otel/codes"
	"go.opentelemetry.io/otel/exporters/otlp/otlptrace/otlptracegrpc"
	"go.opentelemetry.io/otel/propagation"
	"go.opentelemetry.io/otel/sdk/resource"
	sdk "go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/trace"
	"google.golang.org/genproto/googleapis/rpc/code"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/base/logging"
	"github.com/keelson-io/keelson/internal/base/spans"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// Options configures a Tracer.
type Options struct {
	// Address is the collector's host and port, for OTLP over gRPC without TLS.
	Address string
	// Service and Instance are the resource's service.name and service.instance.id. An empty Instance is left out.
	Service, Instance string
	// PerMillion is how many of a million requests without a parent are sampled.
	PerMillion int
	// Logger is told when spans cannot be sent. Required.
	Logger *slog.Logger
}

// Tracer makes and sends the spans of one server.
type Tracer struct {
	provider   *sdk.TracerProvider
	tracer     trace.Tracer
	propagator propagation.TextMapPropagator
	exporter   *exporter
	grace      time.Duration // closeGrace, except in tests
}

// closeGrace is how long Close waits for the collector to take the last spans.
const closeGrace = 200 * time.Millisecond

// Open returns a tracer. It does not wait for the collector. The caller must call Close.
func Open(o Options) (*Tracer, error) {
	otlp, err := otlptracegrpc.New(context.Background(), otlptracegrpc.WithInsecure(), otlptracegrpc.WithEndpoint(o.Address))
	if err != nil {
		return nil, err
	}
	e := &exporter{SpanExporter: otlp, logger: o.Logger.With("address", o.Address)}
	e.open, e.abandon = context.WithCancel(context.Background())
	identity := []attribute.KeyValue{text("service.name", o.Service)}
	if o.Instance != "" {
		identity = append(identity, text("service.instance.id", o.Instance))
	}
	provider := sdk.NewTracerProvider(sdk.WithBatcher(e), sdk.WithResource(resource.NewSchemaless(identity...)),
		sdk.WithSampler(sdk.ParentBased(sdk.TraceIDRatioBased(float64(o.PerMillion)/1e6))))
	return &Tracer{
		provider: provider, tracer: provider.Tracer("github.com/keelson-io/keelson"), exporter: e, grace: closeGrace,
		propagator: propagation.NewCompositeTextMapPropagator(propagation.TraceContext{}, propagation.Baggage{}),
	}, nil
}

// Close sends the last spans, if the collector takes them at once. It does not wait for a collector that failed the last export.
func (t *Tracer) Close() {
	defer t.exporter.abandon()
	done := make(chan struct{})
	go func() {
		defer close(done)
		_ = t.provider.Shutdown(context.Background()) // the only possible error is that of closing the connection
	}()
	if t.exporter.failing.Load() {
		return
	}
	select {
	case <-done:
	case <-time.After(t.grace):
	}
}

// exporter logs the failures of an OTLP exporter, and lets Close interrupt it.
type exporter struct {
	sdk.SpanExporter
	logger   *slog.Logger
	open     context.Context
	abandon  context.CancelFunc // fails the running export, and all later ones
	failing  atomic.Bool
	reminder logging.Reminder
}

// ExportSpans never returns an error, because that would reach the global handler of a program that embeds the server.
func (e *exporter) ExportSpans(ctx context.Context, spans []sdk.ReadOnlySpan) error {
	if e.open.Err() != nil {
		return nil
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(e.open, cancel)()
	err := e.SpanExporter.ExportSpans(ctx, spans)
	e.failing.Store(err != nil)
	if err != nil && e.open.Err() == nil && e.reminder.Due("") {
		e.logger.Warn("spans are lost: --distributed-tracing-address must be the host:port of a collector for OTLP over gRPC, without TLS", "error", err)
	}
	return nil
}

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

// streamedRange is the request of RangeStream.
type streamedRange struct{ *pb.RangeRequest }

// operation returns the name and the attributes of etcd's span for a request. The name is empty if etcd has no such span.
func operation(req any) (string, []attribute.KeyValue) {
	type attrs = []attribute.KeyValue
	number, flag := attribute.Int64, attribute.Bool
	switch r := req.(type) {
	case *pb.RangeRequest:
		return "range", append(rangeAttributes(r), flag("keys_only", r.KeysOnly))
	case streamedRange:
		return "range_streaming", rangeAttributes(r.RangeRequest)
	case *pb.PutRequest:
		return "put", attrs{text("key", r.Key)}
	case *pb.DeleteRangeRequest:
		return "delete_range", attrs{text("range_begin", r.Key), text("range_end", r.RangeEnd)}
	case *pb.TxnRequest:
		return "txn", txnAttributes(r)
	case *pb.CompactionRequest:
		return "compact", attrs{flag("is_physical", r.Physical), number("rev", r.Revision)}
	case *pb.LeaseGrantRequest:
		return "lease_grant", attrs{number("id", r.ID), number("ttl", r.TTL)}
	case *pb.LeaseRevokeRequest:
		return "lease_revoke", attrs{number("id", r.ID)}
	case *pb.LeaseKeepAliveRequest:
		return "lease_renew", attrs{number("id", r.ID)}
	case *pb.WatchRequest:
		if w := r.GetCreateRequest(); w != nil {
			return "watch", attrs{
				text("key", w.Key), text("range_end", w.RangeEnd), number("start_rev", w.StartRevision),
				flag("progress_notify", w.ProgressNotify), flag("prev_kv", w.PrevKv), flag("fragment", w.Fragment),
			}
		}
	}
	return "", nil
}

func rangeAttributes(r *pb.RangeRequest) []attribute.KeyValue {
	return []attribute.KeyValue{
		text("range_begin", r.Key), text("range_end", r.RangeEnd),
		attribute.Int64("rev", r.Revision), attribute.Int64("limit", r.Limit), attribute.Bool("count_only", r.CountOnly),
	}
}

func txnAttributes(r *pb.TxnRequest) []attribute.KeyValue {
	var compared, key []byte
	var kind string
	var lease int64
	if len(r.Compare) > 0 {
		compared = r.Compare[0].GetKey()
	}
	for _, request := range slices.Backward(r.Success) { // backwards, so that the first operation wins
		switch op := request.GetRequest().(type) {
		case *pb.RequestOp_RequestPut:
			kind, key, lease = "put", op.RequestPut.GetKey(), op.RequestPut.GetLease()
		case *pb.RequestOp_RequestRange:
			kind, key = "range", op.RequestRange.GetKey()
		case *pb.RequestOp_RequestDeleteRange:
			kind, key = "delete_range", op.RequestDeleteRange.GetKey()
		case *pb.RequestOp_RequestTxn:
			kind = "txn"
		}
	}
	return []attribute.KeyValue{
		text("compare_first_key", compared), text("success_first_key", key), text("success_first_type", kind),
		attribute.Int64("success_first_lease", lease), attribute.Int("compare_len", len(r.Compare)), attribute.Int("success_len", len(r.Success)),
		attribute.Int("failure_len", len(r.Failure)), attribute.Bool("read_only", mvcc.ReadOnly(r)),
	}
}

// maxText is how many bytes of a key or a message a span keeps. A collector refuses a batch of spans above 4 MiB.
const maxText = 512

func text[T string | []byte](name string, s T) attribute.KeyValue {
	return attribute.String(name, valid(s))
}

// valid shortens s, and quotes it as in Go if it is not UTF-8. One invalid text would fail the export of all spans in its batch.
func valid[T string | []byte](s T) string {
	n, more := len(s), ""
	if n > maxText {
		for n, more = maxText, "…"; n > maxText-utf8.UTFMax && !utf8.RuneStart(s[n]); {
			n--
		}
	}
	if kept := string(s[:n]); utf8.ValidString(kept) {
		return kept + more
	}
	return strconv.Quote(string(s[:n])) + more
}

package tracing

import (
	"context"
	"log/slog"
	"sync/atomic"
	"time"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/exporters/otlp/otlptrace/otlptracegrpc"
	"go.opentelemetry.io/otel/propagation"
	"go.opentelemetry.io/otel/sdk/resource"
	sdk "go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/trace"

	"github.com/keelson-io/keelson/internal/base/reminder"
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
	reminder reminder.Reminder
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

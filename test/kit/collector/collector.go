// Package collector is a small OTLP server that keeps spans for tests. The module test/otlp uses the real OpenTelemetry Collector.
package collector

import (
	"context"
	"crypto/rand"
	"encoding/hex"
	"net"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	otlp "go.opentelemetry.io/proto/otlp/collector/trace/v1"
	common "go.opentelemetry.io/proto/otlp/common/v1"
	tracepb "go.opentelemetry.io/proto/otlp/trace/v1"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"github.com/keelson-io/keelson/test/kit/await"
)

// Collector receives spans.
type Collector struct {
	otlp.UnimplementedTraceServiceServer
	Address string
	// Exports counts the calls that have begun.
	Exports atomic.Int64
	fault   func(context.Context) error

	mu    sync.Mutex
	spans []Span
}

// Span is a span with the attributes of its resource.
type Span struct {
	*tracepb.Span
	Resource []*common.KeyValue
}

// Attribute returns an attribute of the span or of its resource, or nil.
func (s Span) Attribute(name string) *common.AnyValue {
	for _, kv := range slices.Concat(s.Attributes, s.Resource) {
		if kv.Key == name {
			return kv.Value
		}
	}
	return nil
}

// Start runs a collector until the test ends. If fault is not nil, it answers every export. Exporters that are made later in the test
// send their spans at once.
func Start(t *testing.T, fault func(context.Context) error) *Collector {
	t.Setenv("OTEL_BSP_SCHEDULE_DELAY", "5")
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	c, g := &Collector{Address: l.Addr().String(), fault: fault}, grpc.NewServer()
	otlp.RegisterTraceServiceServer(g, c)
	go g.Serve(l)
	t.Cleanup(g.Stop)
	return c
}

// Export implements OTLP.
func (c *Collector) Export(ctx context.Context, r *otlp.ExportTraceServiceRequest) (*otlp.ExportTraceServiceResponse, error) {
	c.Exports.Add(1)
	if c.fault != nil {
		return nil, c.fault(ctx)
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, resource := range r.ResourceSpans {
		for _, scope := range resource.ScopeSpans {
			for _, s := range scope.Spans {
				c.spans = append(c.spans, Span{s, resource.Resource.GetAttributes()})
			}
		}
	}
	return &otlp.ExportTraceServiceResponse{}, nil
}

// Spans returns the spans that have arrived.
func (c *Collector) Spans() []Span {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.Clone(c.spans)
}

// parent is the ID of the client's span.
const parent = "00000000000000aa"

// Traced returns a context whose calls belong to a new sampled trace, and the ID of that trace.
func Traced(ctx context.Context) (context.Context, string) {
	id := make([]byte, 16)
	rand.Read(id)
	trace := hex.EncodeToString(id)
	return metadata.AppendToOutgoingContext(ctx, "traceparent", "00-"+trace+"-"+parent+"-01"), trace
}

// Tree returns the spans of a trace that descend from the client's. The keys are paths such as "etcdserverpb.KV/Put put wait".
func (c *Collector) Tree(trace string) map[string]Span {
	spans, tree := c.Spans(), map[string]Span{}
	var add func(parent, path string)
	add = func(parent, path string) {
		for _, s := range spans {
			if hex.EncodeToString(s.TraceId) == trace && hex.EncodeToString(s.ParentSpanId) == parent {
				tree[strings.TrimSpace(path+" "+s.Name)] = s
				add(hex.EncodeToString(s.SpanId), path+" "+s.Name)
			}
		}
	}
	add(parent, "")
	return tree
}

// Await waits until a trace has the named spans below a path, and returns them in that order.
func (c *Collector) Await(t *testing.T, trace, path string, names ...string) []Span {
	t.Helper()
	found := make([]Span, len(names))
	for i, name := range names {
		want := strings.TrimSpace(path + " " + name)
		await.Until(t, "the span "+want, func() (ok bool) {
			found[i], ok = c.Tree(trace)[want]
			return ok
		})
	}
	return found
}

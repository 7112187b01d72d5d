package metrics

import (
	"errors"
	"maps"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"
)

// method holds the counters of one gRPC method.
type method struct {
	service, name string
	kind          string // value of the label grpc_type

	started  atomic.Uint64
	handled  [codeCount]atomic.Uint64
	received atomic.Uint64 // counted only for streams; for unary methods, the number of calls gives the number of messages
	sent     atomic.Uint64

	answered, refused *histogram           // for etcd_server_request_duration_seconds; nil if that metric omits the method
	duration          *histogram           // latency of successful calls; nil unless the method has its own metric
	ranges            *outcomes            // only for KV.Range
	handling          prometheus.Histogram // with --metrics=extensive
}

// codeCount is the number of gRPC's codes, OK included.
const codeCount = int(codes.Unauthenticated) + 1

// calls holds the counters of all gRPC methods, by full method name. The map never changes.
type calls map[string]*method

// requestTypes maps methods to their type labels in etcd_server_request_duration_seconds.
func requestTypes() map[string]string {
	return map[string]string{
		pb.KV_Range_FullMethodName: "Range", pb.KV_Put_FullMethodName: "Put",
		pb.KV_DeleteRange_FullMethodName: "DeleteRange", pb.KV_Txn_FullMethodName: "Txn",
		pb.KV_Compact_FullMethodName: "Compaction", pb.Lease_LeaseGrant_FullMethodName: "LeaseGrant",
		pb.Lease_LeaseRevoke_FullMethodName: "LeaseRevoke", pb.Maintenance_Alarm_FullMethodName: "Alarm",
	}
}

// authTypes is like requestTypes, but for the rarely used Auth methods. A method's metric appears only after its first call.
func authTypes() map[string]string {
	types := map[string]string{}
	for _, m := range pb.Auth_ServiceDesc.Methods {
		name := m.MethodName
		if !strings.HasPrefix(name, "Auth") {
			name = "Auth" + name
		}
		types["/"+pb.Auth_ServiceDesc.ServiceName+"/"+m.MethodName] = name
	}
	return types
}

// writes returns the gRPC methods whose calls count as proposals in the metrics for pending and failed proposals.
func writes() []string {
	return []string{
		pb.KV_Put_FullMethodName, pb.KV_DeleteRange_FullMethodName, pb.KV_Txn_FullMethodName,
		pb.KV_Compact_FullMethodName, pb.Lease_LeaseGrant_FullMethodName,
		pb.Lease_LeaseRevoke_FullMethodName, pb.Maintenance_Alarm_FullMethodName,
	}
}

// reads returns the methods whose failures count as failed read indexes.
func reads() []string {
	return []string{
		pb.KV_Range_FullMethodName, pb.KV_RangeStream_FullMethodName,
		pb.Lease_LeaseTimeToLive_FullMethodName, pb.Lease_LeaseLeases_FullMethodName,
	}
}

func newCalls(extensive bool) calls {
	c := make(calls)
	for _, d := range []grpc.ServiceDesc{
		pb.KV_ServiceDesc, pb.Watch_ServiceDesc, pb.Lease_ServiceDesc, pb.Cluster_ServiceDesc,
		pb.Maintenance_ServiceDesc, pb.Auth_ServiceDesc, healthpb.Health_ServiceDesc,
	} {
		for _, m := range d.Methods {
			c.add(d.ServiceName, m.MethodName, "unary")
		}
		for _, s := range d.Streams {
			c.add(d.ServiceName, s.StreamName, streamKind(s))
		}
	}
	for _, types := range []map[string]string{requestTypes(), authTypes()} {
		for name := range types {
			c[name].answered, c[name].refused = newSeconds(time.Millisecond, 14), newSeconds(time.Millisecond, 14)
		}
	}
	c[pb.KV_Range_FullMethodName].ranges = newOutcomes()
	c[pb.Maintenance_Defragment_FullMethodName].duration = newSeconds(100*time.Millisecond, 13)
	c[pb.Maintenance_Snapshot_FullMethodName].duration = newSeconds(10*time.Millisecond, 17)
	c[pb.Maintenance_Hash_FullMethodName].duration = newSeconds(10*time.Millisecond, 15)
	c[pb.Maintenance_HashKV_FullMethodName].duration = newSeconds(10*time.Millisecond, 15)
	if extensive {
		c.addHandling()
	}
	return c
}

func (c calls) add(service, name, kind string) {
	c["/"+service+"/"+name] = &method{service: service, name: name, kind: kind}
}

func streamKind(s grpc.StreamDesc) string {
	switch {
	case s.ServerStreams && s.ClientStreams:
		return "bidi_stream"
	case s.ServerStreams:
		return "server_stream"
	}
	return "client_stream"
}

func (c calls) addHandling() {
	for _, m := range c {
		m.handling = prometheus.NewHistogram(prometheus.HistogramOpts{
			Name: "grpc_server_handling_seconds",
			Help: "Histogram of response latency (seconds) of gRPC that had been application-level handled by the server.",
			ConstLabels: prometheus.Labels{
				"grpc_service": m.service, "grpc_method": m.name, "grpc_type": m.kind,
			},
		})
	}
}

// failures counts server errors, timeouts and cancellations. Invalid requests do not count.
func (c calls) failures(methods []string) (n uint64) {
	for _, name := range methods {
		for _, code := range []codes.Code{codes.Canceled, codes.Unknown, codes.DeadlineExceeded, codes.Internal, codes.Unavailable} {
			n += c[name].handled[code].Load()
		}
	}
	return n
}

// pending returns the number of running calls.
func (c calls) pending(methods ...string) float64 {
	var n float64
	for _, name := range methods {
		// Read the count of finished calls before the count of started calls, so that the difference is never negative.
		handled := c[name].total()
		n += float64(c[name].started.Load() - handled)
	}
	return n
}

func (m *method) total() (n uint64) {
	for i := range m.handled {
		n += m.handled[i].Load()
	}
	return n
}

// Started is called when a call begins. kind is "unary" or "stream".
func (m *Metrics) Started(kind, method, clientVersion string) {
	if c := m.calls[method]; c != nil {
		c.started.Add(1)
	}
	n := m.clients.of(clientVersion)
	if kind == "unary" {
		n.unary.Add(1)
	} else {
		n.stream.Add(1)
	}
}

// Handled is called when a call has ended.
func (m *Metrics) Handled(_, method string, err error, took time.Duration) {
	c := m.calls[method]
	if c == nil {
		return
	}
	c.handled[codeOf(err)].Add(1)
	m.countPromotion(method, err)
	switch {
	case err != nil && c.refused != nil:
		c.refused.observe(int64(took))
	case err == nil && c.answered != nil:
		c.answered.observe(int64(took))
	case err == nil && c.duration != nil:
		c.duration.observe(int64(took))
	}
	if c.ranges != nil {
		c.ranges.observe(err, took)
	}
	if c.handling != nil {
		c.handling.Observe(took.Seconds())
	}
}

func codeOf(err error) codes.Code {
	if err == nil {
		return codes.OK
	}
	var s interface{ GRPCStatus() *status.Status }
	var code codes.Code
	if errors.As(err, &s) {
		code = s.GRPCStatus().Code()
	} else {
		code = status.FromContextError(err).Code()
	}
	if code >= codes.Code(codeCount) {
		return codes.Unknown
	}
	return code
}

// clients holds a call count for each client version. The map rarely changes and is copied on write, so lookups need no lock.
type clients struct {
	mu    sync.Mutex // serializes additions
	known atomic.Pointer[map[string]*clientCalls]
}

type clientCalls struct{ unary, stream atomic.Uint64 }

// maxClients bounds the number of version labels. Further versions count as unknownClient.
const (
	maxClients    = 16
	unknownClient = "unknown"
)

func newClients() *clients {
	c := &clients{}
	c.known.Store(&map[string]*clientCalls{unknownClient: {}})
	return c
}

func (c *clients) of(version string) *clientCalls {
	if n := (*c.known.Load())[version]; n != nil {
		return n
	}
	return c.add(version)
}

func (c *clients) add(version string) *clientCalls {
	c.mu.Lock()
	defer c.mu.Unlock()
	old := *c.known.Load()
	if n := old[version]; n != nil {
		return n
	}
	if len(old) > maxClients || !isVersion(version) {
		return old[unknownClient]
	}
	known := maps.Clone(old)
	n := &clientCalls{}
	known[strings.Clone(version)] = n
	c.known.Store(&known)
	return n
}

// isVersion reports whether s is a short string of digits and dots.
func isVersion(s string) bool {
	return s != "" && len(s) <= 12 && strings.Trim(s, "0123456789.") == "" && s[0] != '.'
}

// Stream is a gRPC interceptor that counts stream messages.
func (m *Metrics) Stream(srv any, ss grpc.ServerStream, info *grpc.StreamServerInfo, handler grpc.StreamHandler) error {
	c := m.calls[info.FullMethod]
	if c == nil {
		return handler(srv, ss)
	}
	return handler(srv, &counted{ServerStream: ss, method: c, renewed: &m.renewed})
}

// counted is a stream whose messages are counted.
type counted struct {
	grpc.ServerStream
	method  *method
	renewed *atomic.Uint64
}

func (s *counted) RecvMsg(msg any) error {
	err := s.ServerStream.RecvMsg(msg)
	if err == nil {
		s.method.received.Add(1)
	}
	return err
}

func (s *counted) SendMsg(msg any) error {
	err := s.ServerStream.SendMsg(msg)
	if err != nil {
		return err
	}
	s.method.sent.Add(1)
	if r, ok := msg.(*pb.LeaseKeepAliveResponse); ok && r.TTL > 0 {
		s.renewed.Add(1)
	}
	return nil
}

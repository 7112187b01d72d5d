package metrics

import (
	"errors"
	"maps"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/sqllog/mvcc"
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

// operation returns etcd's operation name for a request that the commit loop applies, or "" if the apply histograms omit its type.
func operation(request any) string {
	switch request.(type) {
	case *pb.PutRequest:
		return "Put"
	case *pb.TxnRequest:
		return "Txn"
	case *pb.DeleteRangeRequest:
		return "DeleteRange"
	case *pb.CompactionRequest:
		return "Compaction"
	case *pb.LeaseGrantRequest:
		return "LeaseGrant"
	case *pb.LeaseRevokeRequest, *mvcc.Expire:
		return "LeaseRevoke"
	case *mvcc.Checkpoint:
		return "LeaseCheckpoint"
	case *pb.AlarmRequest:
		return "Alarm"
	case *mvcc.PublishMember, *mvcc.Member:
		return "ClusterMemberAttrSet"
	case *pb.AuthUserAddRequest:
		return "AuthUserAdd"
	case *pb.AuthUserDeleteRequest:
		return "AuthUserDelete"
	case *pb.AuthUserChangePasswordRequest:
		return "AuthUserChangePassword"
	case *pb.AuthUserGrantRoleRequest:
		return "AuthUserGrantRole"
	case *pb.AuthUserRevokeRoleRequest:
		return "AuthUserRevokeRole"
	case *pb.AuthRoleAddRequest:
		return "AuthRoleAdd"
	case *pb.AuthRoleDeleteRequest:
		return "AuthRoleDelete"
	case *pb.AuthRoleGrantPermissionRequest:
		return "AuthRoleGrantPermission"
	case *pb.AuthRoleRevokePermissionRequest:
		return "AuthRoleRevokePermission"
	}
	return ""
}

// outcomes holds separate latency histograms for successes and failures.
type outcomes struct{ succeeded, failed *histogram }

// newOutcomes returns empty histograms with the buckets that etcd uses for its apply and range duration metrics.
func newOutcomes() *outcomes {
	return &outcomes{newSeconds(100*time.Microsecond, 20), newSeconds(100*time.Microsecond, 20)}
}

func (o *outcomes) observe(err error, took time.Duration) {
	if err == nil {
		o.succeeded.observe(int64(took))
	} else {
		o.failed.observe(int64(took))
	}
}

// applies holds the latency histograms, by operation name. The map never changes.
type applies map[string]*outcomes

func newApplies() applies {
	a := applies{}
	for _, name := range []string{
		"Put", "Txn", "DeleteRange", "Compaction", "LeaseGrant", "LeaseRevoke", "LeaseCheckpoint", "Alarm", "ClusterMemberAttrSet",
		"AuthUserAdd", "AuthUserDelete", "AuthUserChangePassword", "AuthUserGrantRole", "AuthUserRevokeRole",
		"AuthRoleAdd", "AuthRoleDelete", "AuthRoleGrantPermission", "AuthRoleRevokePermission",
	} {
		a[name] = newOutcomes()
	}
	return a
}

// Applied records the time to evaluate and publish a batch. Every request waits for the whole batch, so each is recorded with that time.
func (m *Metrics) Applied(requests []any, results []mvcc.Result, took time.Duration) {
	for i, r := range requests {
		o := m.applies[operation(r)]
		if o == nil {
			continue
		}
		err := results[i].Err
		if errors.Is(err, mvcc.ErrCompacted) {
			err = nil // etcd counts this as a success
		}
		o.observe(err, took)
	}
}

// addTo adds the apply histograms to f. As in etcd, empty histograms are omitted.
func (a applies) addTo(f *set) {
	f.add("etcd_server_apply_duration_seconds", "The time to evaluate and publish a request's batch, without the write to the log. In a cluster only the leader records it.", []string{"version", "op", "success"}, func(e emitter) {
		for name, o := range a {
			e.observed(o.succeeded, "v3", name, "true")
			e.observed(o.failed, "v3", name, "false")
		}
	})
}

// sends holds histograms of the time to send a watch response. That time includes encoding the events.
type sends struct{ events, each, answers, progress *histogram }

func newSends() sends {
	h := func() *histogram { return newSeconds(time.Millisecond, 14) }
	return sends{h(), h(), h(), h()}
}

// EventsSent records the time to send a watch response with events.
// AnswerSent does the same for a create or cancel reply, and ProgressSent for a progress notification.
func (m *Metrics) EventsSent(events int, took time.Duration) {
	m.sends.events.observe(int64(took))
	m.sends.each.observe(int64(took) / int64(events))
}
func (m *Metrics) AnswerSent(took time.Duration)   { m.sends.answers.observe(int64(took)) }
func (m *Metrics) ProgressSent(took time.Duration) { m.sends.progress.observe(int64(took)) }

func (s *sends) addTo(f *set) {
	f.histogram("etcd_debugging_server_watch_send_loop_watch_stream_duration_seconds", "The total duration in seconds of running through the send loop watch stream response all events.", s.events)
	f.histogram("etcd_debugging_server_watch_send_loop_watch_stream_duration_per_event_seconds", "The average duration in seconds of running through the send loop watch stream response, per event.", s.each)
	f.histogram("etcd_debugging_server_watch_send_loop_control_stream_duration_seconds", "The total duration in seconds of running through the send loop control stream response.", s.answers)
	f.histogram("etcd_debugging_server_watch_send_loop_progress_duration_seconds", "The total duration in seconds of running through the progress loop control stream response.", s.progress)
}

// Credentials wraps c to count the bytes of every accepted connection.
func (m *Metrics) Credentials(c credentials.TransportCredentials) credentials.TransportCredentials {
	return countingCredentials{TransportCredentials: c, m: m}
}

type countingCredentials struct {
	credentials.TransportCredentials
	m *Metrics
}

func (c countingCredentials) ServerHandshake(raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	conn, auth, err := c.TransportCredentials.ServerHandshake(raw)
	if err != nil {
		return conn, auth, err
	}
	return &countingConn{Conn: conn, received: &c.m.received, sent: &c.m.sent}, auth, nil
}

func (c countingCredentials) Clone() credentials.TransportCredentials {
	return countingCredentials{TransportCredentials: c.TransportCredentials.Clone(), m: c.m}
}

type countingConn struct {
	net.Conn
	received, sent *atomic.Uint64
}

func (c *countingConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	c.received.Add(uint64(n))
	return n, err
}

func (c *countingConn) Write(p []byte) (int, error) {
	n, err := c.Conn.Write(p)
	c.sent.Add(uint64(n))
	return n, err
}

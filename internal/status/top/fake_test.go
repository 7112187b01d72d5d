package top

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strings"
	"sync"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/internal/protocol/quotapb"
	"github.com/keelson-io/keelson/internal/protocol/usagepb"
	"github.com/keelson-io/keelson/server/history/historypb"
)

const (
	now    = int64(1_800_000_000_000)
	minute = int64(60_000)
)

// fakeServer gives fixed answers. It is its own connection.
type fakeServer struct {
	overview *usagepb.OverviewResponse
	activity *usagepb.ActivityResponse
	space    map[string]*usagepb.SpaceResponse
	quotas   []*quotapb.QuotaStatus
	changes  []*historypb.Change
	err      error // of every call
	// onOverview may change the server before it answers.
	onOverview func(*usagepb.OverviewRequest)

	mu          sync.Mutex
	askedWindow time.Duration
}

func (s *fakeServer) Close() error { return nil }

func (s *fakeServer) Invoke(_ context.Context, method string, request, reply any, _ ...grpc.CallOption) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	var answer proto.Message
	switch request := request.(type) {
	case *usagepb.OverviewRequest:
		if s.onOverview != nil {
			s.onOverview(request)
		}
		answer = s.overview
	case *usagepb.ActivityRequest:
		answer, s.askedWindow = s.activity, time.Duration(request.WindowMs)*time.Millisecond
	case *usagepb.SpaceRequest:
		answer = s.space[string(request.Prefix)]
	case *quotapb.QuotaListRequest:
		answer = &quotapb.QuotaListResponse{Quotas: s.quotas}
	case *pb.RangeRequest:
		value := fmt.Sprintf(`{"data":{"n":"secret-%d"}}`, request.Revision)
		answer = &pb.RangeResponse{Kvs: []*mvccpb.KeyValue{{Value: []byte(value), ModRevision: request.Revision + 10}}}
	default:
		return status.Error(codes.Unimplemented, method)
	}
	proto.Merge(reply.(proto.Message), answer)
	return s.err
}

func (s *fakeServer) NewStream(context.Context, *grpc.StreamDesc, string, ...grpc.CallOption) (grpc.ClientStream, error) {
	return &fakeChanges{changes: s.changes}, nil
}

type fakeChanges struct {
	grpc.ClientStream
	changes []*historypb.Change
}

func (*fakeChanges) SendMsg(any) error { return nil }
func (*fakeChanges) CloseSend() error  { return nil }

func (s *fakeChanges) RecvMsg(m any) error {
	if len(s.changes) == 0 {
		return io.EOF
	}
	m.(*historypb.ChangesResponse).Changes, s.changes = s.changes, nil
	return nil
}

// healthy returns member id of a busy, healthy control plane with that many members. Member 2 is at the endpoint "s2".
func healthy(id, members uint64) *fakeServer {
	who := &usagepb.Responder{ClusterId: 7, MemberId: id, Name: fmt.Sprint("n", id), NowUnixMs: now, StartedUnixMs: now - 600*minute}
	s := &fakeServer{
		overview: &usagepb.OverviewResponse{
			Responder: who, Revision: 90_000, SizeBytes: 150e6, SizeInUseBytes: 100e6, QuotaBytes: 2e9,
			Growth: &usagepb.Growth{BytesPerSecond: 100, MeasuredMs: 10 * minute, FullInMs: 300_000 * minute},
			Sync:   &usagepb.SyncTime{Count: 5000, MedianUs: 2000, P99Us: 32_000}, CompactRevision: 80_000, CompactedUnixMs: now - 4*minute,
			ScheduledBackup: &usagepb.BackupState{LastUnixMs: now - 59*minute, IntervalMs: 60 * minute, InCharge: true},
		},
		activity: &usagepb.ActivityResponse{
			Responder: who, WindowMs: 30_000, SlotMs: 10_000, FirstSlotUnixMs: now - 25_000, Total: &usagepb.PrefixWrites{},
			Clients: []*usagepb.ClientUsage{{Certificate: []byte("apiserver"), Address: "10.0.0.1", Requests: 300, ReadBytes: 3000, Watches: 60}},
		},
		space: map[string]*usagepb.SpaceResponse{"": {Total: &usagepb.Amount{Keys: 9000, Bytes: 40e6, OldBytes: 55e6}}},
	}
	for i := range members {
		s.overview.Servers = append(s.overview.Servers, &usagepb.Server{MemberId: i + 1, Name: fmt.Sprint("n", i+1), ClientUrls: []string{fmt.Sprint("s", i+1)}, Leader: i == 0})
	}
	for resource := range strings.FieldsSeq("pods events nodes leases replicasets deployments services endpoints") {
		group := kubeGroup("/registry/" + resource + "/")
		s.space[""].Rows = append(s.space[""].Rows, &usagepb.SpaceRow{Group: group, Amount: &usagepb.Amount{Keys: 1000, Bytes: 5e6}})
		s.writes(group.Prefix, "kube-controller-manager", 900, 600)
	}
	s.hot("/registry/leases/kube-system/kube-scheduler", "kube-scheduler", 15)
	return s
}

func kubeGroup(prefix string) *usagepb.KeyGroup {
	g := &usagepb.KeyGroup{Prefix: []byte(prefix)}
	if rest, ok := strings.CutPrefix(prefix, "/registry/"); ok {
		g.Resource = []byte(strings.Split(rest, "/")[0])
	}
	return g
}

func sampleOf(manager string) *usagepb.Managers {
	return &usagepb.Managers{Sampled: 10, Managers: []*usagepb.Manager{{Name: []byte(manager), Samples: 10}}}
}

// writes adds writes of 1,000 bytes each.
func (s *fakeServer) writes(prefix []byte, manager string, writes, created int64) {
	s.activity.Prefixes = append(s.activity.Prefixes, &usagepb.PrefixWrites{
		Group: kubeGroup(string(prefix)), Writes: writes, Bytes: 1000 * writes, NewKeys: created, Managers: sampleOf(manager),
		WritesSeries: []int64{0, 100, 50}, BytesSeries: []int64{0, 1e5, 5e4},
	})
	s.activity.Total.Writes += writes
	s.activity.Total.Bytes += 1000 * writes
}

func (s *fakeServer) hot(key, manager string, writes int64) *usagepb.HotKey {
	k := &usagepb.HotKey{Key: kubeGroup(key), Writes: writes, Bytes: 1000 * writes, FirstUnixMs: now - 30_000, LastUnixMs: now, Managers: sampleOf(manager)}
	s.activity.HotKeys = append(s.activity.HotKeys, k)
	return k
}

// flood adds a client that makes Secrets in a namespace.
func (s *fakeServer) flood(namespace, manager string) {
	s.writes([]byte("/registry/secrets/"), manager, 300, 300)
	prefix := "/registry/secrets/" + namespace + "/"
	s.space[prefix] = &usagepb.SpaceResponse{Total: &usagepb.Amount{Keys: 1234, Bytes: 1_234_000}}
	s.changes = append(s.changes, &historypb.Change{Key: []byte("/registry/secrets/other/a"), Version: 1})
	for i := range 100 {
		s.changes = append(s.changes, &historypb.Change{Key: fmt.Append(nil, prefix, i), Version: 1})
	}
}

type network map[string]*fakeServer

func (n network) collector(endpoints ...string) *Collector {
	return NewCollector(Options{Endpoints: endpoints, Timeout: time.Minute, Dial: func(_ context.Context, endpoint string) (Conn, error) {
		if s := n[endpoint]; s != nil {
			return s, nil
		}
		return nil, errors.New("connection refused")
	}})
}

func (n network) report(t *testing.T, endpoints ...string) *Report {
	t.Helper()
	r, err := n.collector(endpoints...).Collect(t.Context(), Query{Limit: 20})
	if err != nil {
		t.Fatal(err)
	}
	return r
}

func (s *fakeServer) report(t *testing.T) *Report {
	t.Helper()
	return network{"s1": s}.report(t, "s1")
}

func wantAll(t *testing.T, text string, parts ...string) {
	t.Helper()
	for _, part := range parts {
		if !strings.Contains(text, part) {
			t.Errorf("%q is missing in:\n%s", part, text)
		}
	}
}

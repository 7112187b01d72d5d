package peer

import (
	"context"
	"crypto/tls"
	"fmt"
	"net/url"
	"strings"
	"sync"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/server/listen"
	"github.com/keelson-io/keelson/server/peer/peerpb"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/bubble"
	"github.com/keelson-io/keelson/test/kit/ports"
)

const (
	testCluster = 0xc1
	self        = 0xa
	other       = 0xb
	testTimeout = 20 * time.Second
)

// service is a fake Service that records its input.
type service struct {
	got chan *raftpb.Message
	// hold is called for each message, and may block. Optional.
	hold func(m *raftpb.Message)
	// answering, if not nil, is called for each forwarded call, and may wait.
	answering func(*peerpb.Call)
	// endless makes Copy run until it is canceled.
	endless bool
	// located receives the announced URLs.
	located chan place
}

type place struct {
	from     uint64
	urls     string
	position int64
}

func (s *service) Located(ctx context.Context, urls []string, position int64) {
	s.located <- place{From(ctx), strings.Join(urls, " "), position}
}

func (s *service) Deliver(ctx context.Context, m *raftpb.Message) error {
	if s.hold != nil {
		s.hold(m)
	}
	select {
	case s.got <- m:
	case <-ctx.Done():
	}
	return nil
}

func (s *service) Copy(ctx context.Context, send func(*peerpb.CopyChunk) error) error {
	if s.endless {
		for ctx.Err() == nil {
			if err := send(&peerpb.CopyChunk{Chunk: &peerpb.CopyChunk_Rows{Rows: &peerpb.CopyRows{}}}); err != nil {
				return err
			}
		}
		return ctx.Err()
	}
	for _, chunk := range []*peerpb.CopyChunk{
		{Chunk: &peerpb.CopyChunk_Header{Header: &peerpb.CopyHeader{EndPosition: 5, Rows: 1}}},
		{Chunk: &peerpb.CopyChunk_Rows{Rows: &peerpb.CopyRows{Rows: []*peerpb.Row{{Position: 1, Value: make([]byte, 8<<20)}}}}},
		{Chunk: &peerpb.CopyChunk_End{End: &peerpb.CopyEnd{}}},
	} {
		if err := send(chunk); err != nil {
			return err
		}
	}
	return nil
}

func (s *service) Renew(ctx context.Context, lease int64) (ttl, position int64, err error) {
	if lease == 0 {
		return 0, 0, status.Error(codes.NotFound, "no lease")
	}
	return 10 * lease, int64(From(ctx)), nil
}

func (s *service) Answer(_ context.Context, c *peerpb.Call) (*peerpb.Answer, error) {
	if s.answering != nil {
		s.answering(c)
	}
	return &peerpb.Answer{Response: append([]byte(c.GetMethod()+":"), c.GetRequest()...)}, nil
}

func (s *service) Publish(context.Context, string, []string) error { return nil }

func (s *service) Hashes(context.Context, []int64) ([]*peerpb.PositionHash, error) {
	return []*peerpb.PositionHash{{Position: 7, Hash: 1 << 63}}, nil
}

// cluster is a fake of etcd's Cluster service.
type cluster struct{ pb.UnimplementedClusterServer }

func (cluster) MemberList(context.Context, *pb.MemberListRequest) (*pb.MemberListResponse, error) {
	return &pb.MemberListResponse{Header: &pb.ResponseHeader{ClusterId: testCluster}, Members: []*pb.Member{{ID: other, Name: "b"}}}, nil
}

// member is a fake remote member. It listens on a real socket, unless the test is in a bubble.
type member struct {
	*service
	url  string
	stop func()
}

type memberOptions struct {
	GuardOptions
	url       string // listen URL; the default is a free port on 127.0.0.1
	tls       *listen.TLS
	hold      func(*raftpb.Message)
	answering func(*peerpb.Call)
	endless   bool
	// busy makes Deliver reject every message.
	busy bool
	// intercept runs after the Guard. Optional.
	intercept grpc.StreamServerInterceptor
}

func (o *memberOptions) setDefaults() {
	if o.url == "" {
		o.url = "http://127.0.0.1:0"
	}
	if o.Cluster == 0 {
		o.Cluster = testCluster
	}
	if o.Self == 0 {
		o.Self = other
	}
}

func start(t testing.TB, o memberOptions) *member {
	t.Helper()
	o.setDefaults()
	u, err := url.Parse(o.url)
	if err != nil {
		t.Fatal(err)
	}
	listeners, err := listen.Open([]url.URL{*u}, listen.Options{Machine: bubble.Machine(t), TLS: o.tls})
	if err != nil {
		t.Fatal(err)
	}
	m := &member{service: &service{got: make(chan *raftpb.Message, 1<<16), hold: o.hold, answering: o.answering, endless: o.endless, located: make(chan place, 64)}, url: o.url}
	if u.Scheme == "http" || u.Scheme == "https" {
		m.url = fmt.Sprintf("%s://%s", u.Scheme, listeners[0].Addr())
	}
	guard := NewGuard(o.GuardOptions)
	streams := []grpc.StreamServerInterceptor{guard.Stream}
	if o.intercept != nil {
		streams = append(streams, o.intercept)
	}
	g := grpc.NewServer(append(ServerOptions(), grpc.Creds(Credentials(listen.Credentials())),
		grpc.ChainUnaryInterceptor(guard.Unary), grpc.ChainStreamInterceptor(streams...))...)
	stopping := make(chan struct{})
	var svc Service = m.service
	if o.busy {
		svc = busy{m.service}
	}
	Register(g, svc, stopping)
	pb.RegisterClusterServer(g, cluster{})
	s := listen.NewServer(listen.ServerOptions{Listeners: listeners, GRPC: g, Name: "peer"})
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan error, 1)
	go func() { ended <- s.Run(ctx) }()
	m.stop = sync.OnceFunc(func() {
		close(stopping)
		cancel()
		if err := <-ended; err != nil {
			t.Errorf("Run: %v", err)
		}
	})
	t.Cleanup(m.stop)
	return m
}

// callbacks records the reports of a Network.
type callbacks struct {
	unreachable, snapshots chan uint64
	removed                chan uint64
}

func network(t testing.TB, config func() *tls.Config, urls ...string) (*Network, *callbacks) {
	t.Helper()
	r := &callbacks{unreachable: make(chan uint64, 1<<16), snapshots: make(chan uint64, 1<<16), removed: make(chan uint64, 1<<16)}
	n := NewNetwork(NetworkOptions{
		Cluster: testCluster, Self: self, TLS: config, Machine: bubble.Machine(t),
		Unreachable:  func(id uint64) { r.unreachable <- id },
		SnapshotLost: func(id uint64) { r.snapshots <- id },
		Removed:      func(by uint64) { r.removed <- by },
	})
	t.Cleanup(n.Close)
	if len(urls) > 0 {
		n.SetPeers(map[uint64][]string{other: urls})
	}
	return n, r
}

func heartbeat(term uint64) *raftpb.Message {
	return &raftpb.Message{Type: raftpb.MsgHeartbeat.Enum(), From: new(uint64(self)), To: new(uint64(other)), Term: &term}
}

func appendOf(index uint64, bytes int) *raftpb.Message {
	m := &raftpb.Message{Type: raftpb.MsgApp.Enum(), From: new(uint64(self)), To: new(uint64(other)), Index: &index}
	if bytes > 0 {
		m.Entries = []*raftpb.Entry{{Index: &index, Data: make([]byte, bytes)}}
	}
	return m
}

// reach sends heartbeats with the given term until m receives one.
func reach(t testing.TB, n *Network, m *member, term uint64) {
	t.Helper()
	await.Until(t, "a heartbeat to reach the member", func() bool {
		n.Send([]*raftpb.Message{heartbeat(term)})
		for resend := time.After(10 * time.Millisecond); ; {
			select {
			case got := <-m.got:
				if got.GetTerm() == term {
					return true
				}
			case <-resend:
				return false
			}
		}
	})
}

// silent returns a URL that accepts connections but never reads or writes.
func silent(t testing.TB) string {
	t.Helper()
	l := bubble.Listen(t, "127.0.0.1:0")
	return "http://" + l.Addr().String()
}

// closedPort returns a URL that refuses connections.
func closedPort(t testing.TB) string {
	t.Helper()
	return "http://" + ports.Address(t)
}

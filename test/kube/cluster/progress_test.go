package cluster

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/emptypb"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/keelson-io/keelson/test/kit/launch"
	"github.com/keelson-io/keelson/test/kube/storage"
)

// TestListWithoutProgressRequest lets one progress request of kube-apiserver through, and holds back the next ones. A list after a further
// write to another resource must still come from the cache. On a busy machine that write can come too late, so the test tries again.
func TestListWithoutProgressRequest(t *testing.T) {
	h := emptyHarness(t)
	s := storage.Run(t, launch.Options{Dir: h.dir})
	gate := newProgressGate(t, s)
	h.storage = append(h.storage, gate)
	h.startAPI(t, Options{})
	writeAndList := func(ctx context.Context) error {
		secret := &corev1.Secret{ObjectMeta: metav1.ObjectMeta{GenerateName: "other-"}}
		secret, err := h.kube.CoreV1().Secrets("kube-system").Create(ctx, secret, metav1.CreateOptions{})
		if err != nil {
			return err
		}
		list, err := h.kube.CoreV1().PodTemplates("").List(ctx, metav1.ListOptions{})
		if err != nil {
			return err
		}
		written, _ := strconv.Atoi(secret.ResourceVersion)
		if listed, _ := strconv.Atoi(list.ResourceVersion); written == 0 || listed < written {
			t.Fatalf("the list is at revision %q, and the write before it at %q", list.ResourceVersion, secret.ResourceVersion)
		}
		return nil
	}
	h.await(t, "a list without a progress request", func(ctx context.Context) error {
		ctx, cancel := context.WithTimeout(ctx, 2*time.Second) // after 3 s kube-apiserver would list the storage
		defer cancel()
		gate.passes.Store(1)
		ranges := gate.ranges.Load()
		if err := writeAndList(ctx); err != nil {
			return fmt.Errorf("the first list: %w", err)
		}
		if gate.passes.Load() > 0 {
			return errors.New("the first list has needed no request")
		}
		if err := writeAndList(ctx); err != nil {
			return fmt.Errorf("the second list: %w", err)
		}
		if gate.ranges.Load() != ranges {
			return errors.New("kube-apiserver has listed the storage")
		}
		return nil
	})
}

// gatedPrefix has the keys of a resource that nothing writes.
const gatedPrefix = "/registry/podtemplates/"

// progressGate is a gRPC proxy in front of a storage server. It drops progress requests of the watch of gatedPrefix.
type progressGate struct {
	*launch.Server
	url    string
	conn   *grpc.ClientConn
	passes atomic.Int64 // how many more requests get through
	ranges atomic.Int64 // counts the lists of gatedPrefix
}

func newProgressGate(t *testing.T, s *launch.Server) *progressGate {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	g := &progressGate{Server: s, url: "http://" + l.Addr().String(), conn: s.Dial(t)}
	proxy := grpc.NewServer(grpc.UnknownServiceHandler(g.forward))
	go func() { _ = proxy.Serve(l) }()
	t.Cleanup(proxy.Stop)
	return g
}

func (g *progressGate) URL() string { return g.url }

func (g *progressGate) forward(_ any, client grpc.ServerStream) error {
	method, _ := grpc.MethodFromServerStream(client)
	md, _ := metadata.FromIncomingContext(client.Context())
	server, err := g.conn.NewStream(metadata.NewOutgoingContext(client.Context(), md), &grpc.StreamDesc{ServerStreams: true, ClientStreams: true}, method)
	if err != nil {
		return err
	}
	go g.forwardRequests(method, client, server)
	for {
		m := new(emptypb.Empty) // it keeps unknown fields
		if err := server.RecvMsg(m); errors.Is(err, io.EOF) {
			return nil
		} else if err != nil {
			return err
		}
		if err := client.SendMsg(m); err != nil {
			return err
		}
	}
}

func (g *progressGate) forwardRequests(method string, client grpc.ServerStream, server grpc.ClientStream) {
	defer server.CloseSend()
	for gated := false; ; {
		var m proto.Message = new(emptypb.Empty)
		switch {
		case strings.HasSuffix(method, "/Watch"):
			m = new(pb.WatchRequest)
		case strings.Contains(method, "KV/Range"): // or RangeStream
			m = new(pb.RangeRequest)
		}
		if client.RecvMsg(m) != nil {
			return
		}
		switch r := m.(type) {
		case *pb.RangeRequest:
			if string(r.Key) == gatedPrefix {
				g.ranges.Add(1)
			}
		case *pb.WatchRequest:
			gated = gated || string(r.GetCreateRequest().GetKey()) == gatedPrefix
			if gated && r.GetProgressRequest() != nil && g.passes.Add(-1) < 0 {
				continue
			}
		}
		if server.SendMsg(m) != nil {
			return
		}
	}
}

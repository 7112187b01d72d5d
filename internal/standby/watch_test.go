package standby

import (
	"context"
	"slices"
	"sync"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/internal/etcdclient"
	"github.com/keelson-io/keelson/test/kit/bubble"
)

// backlog answers a watch as etcd does: with all revisions in one response, unless it is asked for fragments. Those split revisions.
type backlog struct {
	pb.UnimplementedWatchServer
	pb.UnimplementedKVServer
	events []*mvccpb.Event
	// deleted is the number of keys that revision 2 deletes. A negative number stands for new keys.
	deleted int64

	mu        sync.Mutex
	fragments []bool // what each watch has asked for
}

func (b *backlog) header() *pb.ResponseHeader {
	return &pb.ResponseHeader{Revision: b.events[len(b.events)-1].Kv.ModRevision}
}

func (b *backlog) Range(_ context.Context, r *pb.RangeRequest) (*pb.RangeResponse, error) {
	if r.Revision < 2 {
		return &pb.RangeResponse{Header: b.header(), Count: b.deleted}, nil
	}
	return &pb.RangeResponse{Header: b.header()}, nil
}

func (b *backlog) Watch(stream pb.Watch_WatchServer) error {
	r, err := stream.Recv()
	if err != nil {
		return err
	}
	create := r.GetCreateRequest()
	b.mu.Lock()
	b.fragments = append(b.fragments, create.Fragment)
	b.mu.Unlock()
	left := slices.DeleteFunc(slices.Clone(b.events), func(e *mvccpb.Event) bool { return e.Kv.ModRevision < create.StartRevision })
	for len(left) > 0 && err == nil {
		n := len(left)
		if create.Fragment {
			n = min(n, 2)
		}
		err = stream.Send(&pb.WatchResponse{Header: b.header(), Events: left[:n], Fragment: n < len(left)})
		left = left[n:]
	}
	<-stream.Context().Done()
	return err
}

// follow opens a feed whose sizes are 256 times smaller than usual.
func (b *backlog) follow(t *testing.T, product string) *feed {
	const address = "127.0.0.1:1000"
	server, listener := grpc.NewServer(), bubble.Listen(t, address)
	pb.RegisterWatchServer(server, b)
	pb.RegisterKVServer(server, b)
	go func() { _ = server.Serve(listener) }()
	t.Cleanup(server.Stop)
	o := etcdclient.Options{Endpoints: address, Plain: true, Machine: bubble.Machine(t)}
	o.Machine.Shrink = 256
	s := New(Options{Source: &o})
	t.Cleanup(s.Close)
	f := s.openFeed(t.Context(), &link{endpoint: s.source.endpoints[0], about: Description{Product: product}, inUse: t.Context()}, 2, nil)
	t.Cleanup(f.close)
	return f
}

func TestBacklogIsBoundedInBytes(t *testing.T) {
	const revisions, eventsEach, valueBytes, queueBytes = 40, 3, 4000, 32 << 10
	for name, c := range map[string]struct {
		product   string
		deleted   int64
		fragments []bool
	}{
		"etcd":                          {product: productEtcd, fragments: []bool{false, true, false}},
		"etcd has deleted many keys":    {product: productEtcd, deleted: 50_000, fragments: []bool{false, false, false}},
		"etcd has many small keys more": {product: productEtcd, deleted: -50_000, fragments: []bool{false, false, false}},
		"Keelson":                       {product: productKeelson, fragments: []bool{true}},
	} {
		bubble.Run(t, name, func(t *testing.T) {
			b := &backlog{deleted: c.deleted}
			for i := range int64(revisions * eventsEach) {
				b.events = append(b.events, &mvccpb.Event{Kv: &mvccpb.KeyValue{ModRevision: 2 + i/eventsEach, Value: make([]byte, valueBytes)}})
			}
			f := b.follow(t, c.product)
			time.Sleep(time.Second) // the queue fills
			waiting, queued := len(f.received), 0
			for events := 0; events < len(b.events); waiting-- {
				r, err := f.next(t.Context())
				if err != nil || len(r.Events)%eventsEach != 0 || r.Events[0].Kv.ModRevision != b.events[events].Kv.ModRevision {
					t.Fatalf("after %d events the feed returns %d events and %v", events, len(r.GetEvents()), err)
				}
				if events += len(r.Events); waiting > 0 {
					queued += proto.Size(r)
				}
			}
			if queued > queueBytes && c.deleted == 0 {
				t.Errorf("%d bytes have waited in memory, want at most %d", queued, queueBytes)
			}
			time.Sleep(time.Second)
			b.mu.Lock()
			defer b.mu.Unlock()
			if !slices.Equal(b.fragments, c.fragments) {
				t.Errorf("the watches have asked for fragments like this: %v, want %v", b.fragments, c.fragments)
			}
		})
	}
}

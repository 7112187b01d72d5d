package store_test

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"sync"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/test/bufconn"

	"github.com/keelson-io/keelson/drivers/memory"
	"github.com/keelson-io/keelson/internal/cluster/equals"
	"github.com/keelson-io/keelson/server/etcdv3"
	"github.com/keelson-io/keelson/server/settings"
	"github.com/keelson-io/keelson/server/store"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/test/kit/assert"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

// pipes is a front without a socket.
type pipes struct{ *bufconn.Listener }

func (p pipes) Attach(g *grpc.Server) ([]store.Task, error) {
	return []store.Task{func(ctx context.Context) error {
		context.AfterFunc(ctx, g.Stop)
		return g.Serve(p)
	}}, nil
}

func (p pipes) Dial(ctx context.Context) (net.Conn, error) { return p.DialContext(ctx) }
func (pipes) Offer() store.Offer                           { return store.Offer{} }
func (pipes) Ready()                                       {}

// runInMemory runs a store on a log in memory, until stop is called or the test ends.
func runInMemory(t *testing.T, shared store.Options) (c *clientv3.Client, stop func()) {
	t.Helper()
	return runOn(t, memory.NewDatastore(), shared)
}

func runOn(t *testing.T, log *memory.Datastore, shared store.Options) (c *clientv3.Client, stop func()) {
	t.Helper()
	logger := slog.New(slog.DiscardHandler)
	s := nt.Must[*store.Store](t)(store.Load(t.Context(), store.Options{
		Settings: settings.Default(), Log: log, Logger: logger, Shared: shared.Shared, Cache: shared.Cache,
		Group: equals.New(equals.Options{Log: log, Logger: logger, Self: func() equals.Self { return equals.Self{Name: "default"} }}),
	}))
	if err := s.Start(t.Context()); err != nil {
		t.Fatal(err)
	}
	front := pipes{bufconn.Listen(1 << 16)}
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan error, 1)
	go func() { ended <- s.Run(ctx, front) }()
	stop = sync.OnceFunc(func() {
		cancel()
		err := <-ended
		s.Close()
		if err := errors.Join(err, log.Close()); err != nil {
			t.Error(err)
		}
	})
	t.Cleanup(stop)
	dial := grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) { return front.Dial(ctx) })
	c = nt.Must[*clientv3.Client](t)(clientv3.New(clientv3.Config{Endpoints: []string{"pipe:0"}, DialOptions: []grpc.DialOption{dial}, Logger: zap.NewNop()}))
	t.Cleanup(func() { _ = c.Close() })
	return c, stop
}

// Two stores share a process and a cache, and nothing that a client can see.
func TestTwoStoresWithoutSockets(t *testing.T) {
	ctx := nt.Patient(t)
	shared := store.Options{Cache: sqllog.NewCache(1 << 20)}
	red, stopRed := runInMemory(t, shared)
	blue, _ := runInMemory(t, shared)
	stores := map[string]*clientv3.Client{"red": red, "blue": blue}

	// Both values lie at the same position of their logs.
	ids := map[uint64]bool{}
	for name, c := range stores {
		put := nt.Must[*clientv3.PutResponse](t)(c.Put(ctx, "k", name))
		assert.Equal(t, put.Header.Revision, 2)
		ids[put.Header.ClusterId] = true
	}
	assert.Equal(t, len(ids), 2)
	for name, c := range stores {
		assert.Equal(t, string(nt.Must[*clientv3.GetResponse](t)(c.Get(ctx, "k")).Kvs[0].Value), name)
		w := <-c.Watch(ctx, "k", clientv3.WithRev(1))
		if len(w.Events) != 1 || string(w.Events[0].Kv.Value) != name {
			t.Errorf("the watch of %s got %v, %v", name, w.Events, w.Err())
		}
		// Each store has a lock of this name, and leases of its own.
		lease := nt.Must[*clientv3.LeaseGrantResponse](t)(c.Grant(ctx, 100))
		nt.Must[*v3lockpb.LockResponse](t)(v3lockpb.NewLockClient(c.ActiveConnection()).Lock(ctx, &v3lockpb.LockRequest{Name: []byte("l"), Lease: int64(lease.ID)}))
		assert.Equal(t, len(nt.Must[*clientv3.LeaseLeasesResponse](t)(c.Leases(ctx)).Leases), 1)
	}

	nt.Must[*clientv3.CompactResponse](t)(red.Compact(ctx, 3, clientv3.WithCompactPhysical()))
	if _, err := red.Get(ctx, "k", clientv3.WithRev(2)); !errors.Is(err, rpctypes.ErrCompacted) {
		t.Errorf("a read before the compaction: %v", err)
	}
	stopRed()
	assert.Equal(t, string(nt.Must[*clientv3.GetResponse](t)(blue.Get(ctx, "k", clientv3.WithRev(2))).Kvs[0].Value), "blue")
	nt.Must[*clientv3.PutResponse](t)(blue.Put(ctx, "k", "later"))
}

// A store takes its slots for snapshots and for hashing from those that it was given.
func TestSharedSlots(t *testing.T) {
	ctx := nt.Patient(t)
	t.Setenv("TMPDIR", t.TempDir())
	shared := store.Options{Shared: etcdv3.Shared{HashingSlots: make(chan struct{}, 1), SnapshotSlots: make(chan struct{}, 1)}}
	c, _ := runInMemory(t, shared)
	snapshot := func() error {
		stream := nt.Must[pb.Maintenance_SnapshotClient](t)(pb.NewMaintenanceClient(c.ActiveConnection()).Snapshot(ctx, &pb.SnapshotRequest{}))
		_, err := stream.Recv()
		return err
	}
	addUser := func(ctx context.Context, name string) error {
		_, err := c.UserAdd(ctx, name, "password")
		return err
	}

	// Another store holds both slots.
	shared.Shared.SnapshotSlots <- struct{}{}
	shared.Shared.HashingSlots <- struct{}{}
	assert.Equal(t, status.Code(snapshot()), codes.ResourceExhausted)
	short, cancel := context.WithTimeout(ctx, 200*time.Millisecond)
	defer cancel()
	if addUser(short, "a") == nil {
		t.Error("a password was hashed without a slot")
	}
	<-shared.Shared.SnapshotSlots
	<-shared.Shared.HashingSlots
	assert.OK(t, snapshot())
	assert.OK(t, addUser(ctx, "b"))
}

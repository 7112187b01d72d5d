package standby_test

import (
	"context"
	"net"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/bubble"
	"github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/relay"
)

// watchStream opens a stream of its own with one watch.
func (s *server) watchStream(key string) pb.Watch_WatchClient {
	s.t.Helper()
	stream := nodetest.Must[pb.Watch_WatchClient](s.t)(pb.NewWatchClient(s.conn).Watch(s.ctx()))
	assert.OK(s.t, stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: []byte(key)}}}))
	nodetest.Must[*pb.WatchResponse](s.t)(stream.Recv())
	return stream
}

func TestSourceLimitsStreams(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		source := newServer(t).start("--max-concurrent-streams=5")
		standby := newServer(t).start(standbyOf(source))
		standby.awaitEqual(source)
		var watches []pb.Watch_WatchClient
		check := func(streams int) {
			t.Helper()
			for watches = nil; len(watches) < streams; {
				watches = append(watches, standby.watchStream("k"))
			}
			revision := standby.put("k", "v")
			for _, w := range watches {
				if r, err := w.Recv(); err != nil || r.Events[0].Kv.ModRevision != revision {
					t.Fatalf("a watch returns %v and %v, want revision %d", r, err, revision)
				}
			}
			standby.awaitCondition(condition.Standby, "up to date")
		}
		check(12)

		source.stop()
		source.start("--max-concurrent-streams=2")
		standby.put("k", "after the restart")
		check(6)
		standby.cutover()
	})
}

// The source's address leads to another cluster, but the connection that the standby checks each second still reaches the source.
func TestCallsDoNotReachAnotherCluster(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		source, other, front := newServer(t).start(), newServer(t).start(), nodetest.FreeURL(t)
		var target atomic.Pointer[server]
		target.Store(source)
		dial := bubble.Dialer(t)
		forward(t, front, func(ctx context.Context) (net.Conn, error) { return dial(ctx, target.Load().Address()) }, nil)
		standby := newServer(t).start("--standby-of=" + front)
		standby.awaitEqual(source)
		target.Store(other)
		if _, err := standby.tryPut("k", "v", 0); err == nil || !strings.Contains(err.Error(), "but the copy is of the cluster") {
			t.Errorf("a put returns %v, and the other cluster has %q", err, other.stored(false))
		}
	})
}

// One renewal after the other would take 15 seconds.
func TestRenewalsDoNotWaitForEachOther(t *testing.T) {
	const leases, ttl = 150, 8
	bubble.Test(t, func(t *testing.T) {
		source, distant := newServer(t).start(), nodetest.FreeURL(t)
		forward(t, distant, bubble.To(t, source.Address()), func(relay.Piece) { time.Sleep(100 * time.Millisecond) })
		standby := newServer(t).start("--standby-of=" + distant)
		standby.awaitEqual(source)
		for id := range int64(leases) {
			source.grant(id+1, ttl)
		}
		stream := nodetest.Must[pb.Lease_LeaseKeepAliveClient](t)(standby.LeaseKeepAlive(standby.ctx()))
		for id := range int64(leases) {
			assert.OK(t, stream.Send(&pb.LeaseKeepAliveRequest{ID: id + 1}))
		}
		for id := range int64(leases) {
			if r, err := stream.Recv(); r.GetID() != id+1 || r.GetTTL() != ttl {
				t.Fatalf("the renewal of lease %d returns %v and %v", id+1, r, err)
			}
		}
	})
}

package cluster_test

import (
	"context"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/bubble"
)

// A request forwarded to a hanging leader fails when a new leader takes over, although the connection still works.
func TestRequestToFormerLeaderFails(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		m := newMembers(t, 3)
		nodes, _ := m.Start(t)
		leader := -1
		await.Until(t, "a leader", func() bool {
			for i, n := range nodes {
				if n.Group.InCharge() {
					leader = i
				}
			}
			return leader >= 0
		})
		asked, next := nodes[(leader+1)%3], nodes[(leader+2)%3]
		kv := pb.NewKVClient(asked.Client(t))
		for range 3 {
			if _, err := kv.Put(t.Context(), &pb.PutRequest{Key: []byte("k")}); err != nil {
				t.Fatal(err)
			}
		}
		// Make the physical compaction below hang: the leader cannot delete log entries while this call of Load is blocked.
		reading, read := make(chan struct{}), make(chan struct{})
		loaded := make(chan error, 1)
		go func() {
			first := true
			_, err := clusterOf(nodes[leader]).Log().Load(context.Background(), false, func([]drivers.Entry) error {
				if first {
					first = false
					close(reading)
					<-read
				}
				return nil
			})
			loaded <- err
		}()
		<-reading
		compacted := make(chan error, 1)
		go func() {
			_, err := kv.Compact(context.Background(), &pb.CompactionRequest{Revision: 3, Physical: true})
			compacted <- err
		}()
		await.Until(t, "the member to apply the compaction", func() bool { return asked.Data.Index().Compact == 3 })
		id := clusterOf(next).Self()
		if err := clusterOf(nodes[leader]).MoveLeader(t.Context(), id.Member); err != nil {
			t.Fatal(err)
		}
		if err := <-compacted; status.Code(err) != status.Code(rpctypes.ErrGRPCTimeoutDueToConnectionLost) ||
			status.Convert(err).Message() != status.Convert(rpctypes.ErrGRPCTimeoutDueToConnectionLost).Message() {
			t.Errorf("request to the old leader: got %v, want a lost connection", err)
		}
		close(read)
		if err := <-loaded; err != nil {
			t.Error(err)
		}
		if _, err := kv.Put(t.Context(), &pb.PutRequest{Key: []byte("k")}); err != nil {
			t.Errorf("the next request: %v", err)
		}
	})
}

package cluster_test

import (
	"context"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/test/bubble"
	nt "github.com/keelson-io/keelson/test/nodetest"
)

// A new member must not answer from its empty store, although a serializable read may be stale.
func TestJoiningMemberWaitsForData(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		m, key := newMembers(t, 2), []byte("k")
		first, stop := m.First(1).StartOne(t, 0)
		nt.AwaitReady(t, first)
		nt.Must[*pb.PutResponse](t)(pb.NewKVClient(first.Client(t)).Put(nt.Patient(t), &pb.PutRequest{Key: key}))
		nt.Must[*pb.MemberAddResponse](t)(pb.NewClusterClient(first.Client(t)).MemberAdd(nt.Patient(t), &pb.MemberAddRequest{
			PeerURLs: m.Peers[1:],
		}))
		second := nt.Must[*nt.Node](t)(m.Open(t, 1, config.ClusterStateExisting))
		stop()
		nt.Run(t, second)
		conn, get := second.Client(t), &pb.RangeRequest{Key: key, Serializable: true}
		nt.Must[*pb.StatusResponse](t)(pb.NewMaintenanceClient(conn).Status(nt.Patient(t), new(pb.StatusRequest), grpc.WaitForReady(true)))
		for name, call := range map[string]func(context.Context) (any, error){
			"a read": func(ctx context.Context) (any, error) { return pb.NewKVClient(conn).Range(ctx, get) },
			"a watch": func(ctx context.Context) (any, error) {
				stream := nt.Must[pb.Watch_WatchClient](t)(pb.NewWatchClient(conn).Watch(ctx))
				_ = stream.Send(&pb.WatchRequest{
					RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: key}},
				}) // Recv reports it
				return stream.Recv()
			},
		} {
			ctx, cancel := context.WithTimeout(t.Context(), 500*time.Millisecond)
			if got, err := call(ctx); status.Code(err) != codes.DeadlineExceeded {
				t.Errorf("%s: got %v, %v, want it to wait", name, got, err)
			}
			cancel()
		}
		nt.Run(t, nt.Must[*nt.Node](t)(m.Open(t, 0, config.ClusterStateNew)))
		if got, err := pb.NewKVClient(conn).Range(nt.Patient(t), get); len(got.GetKvs()) != 1 {
			t.Errorf("after the first member has come back: got %v, %v, want the key", got, err)
		}
	})
}

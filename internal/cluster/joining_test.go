package cluster_test

import (
	"context"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/test/kit/bubble"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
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

// memberList is a peer port that only lists members.
type memberList struct {
	pb.UnimplementedClusterServer
	members func() []*pb.Member
}

func (l memberList) MemberList(context.Context, *pb.MemberListRequest) (*pb.MemberListResponse, error) {
	return &pb.MemberListResponse{Header: &pb.ResponseHeader{ClusterId: 7}, Members: l.members()}, nil
}

// A new member asks all others, because any of them may lag.
func TestJoinBesideLaggingMember(t *testing.T) {
	const (
		down        = "down"
		unknown     = "has not heard of the new member"
		predecessor = "lists the member that it replaces, for a minute"
		unused      = "lists an earlier member that never ran, for a minute"
		added       = "lists it"
		started     = "knows that it has run"
	)
	for _, c := range []struct{ one, other, refusal string }{
		{unknown, added, ""},
		{predecessor, added, ""},
		{unused, added, ""},
		{down, added, ""},
		{unused, started, "has already been bootstrapped"},
		{added, started, "has already been bootstrapped"},
		{unknown, started, "has already been bootstrapped"},
		{unknown, unknown, "member count is unequal"},
		{unknown, down, "may have a newer list: n"},
		{down, down, "no peer URL of the cluster has answered: n0 ("},
	} {
		for _, states := range [][2]string{{c.one, c.other}, {c.other, c.one}} {
			bubble.Run(t, states[0]+", "+states[1], func(t *testing.T) {
				m := newMembers(t, 3)
				third := map[string][]*pb.Member{
					predecessor: {{ID: 3, PeerURLs: m.Peers[2:], ClientURLs: m.Clients[2:]}},
					unused:      {{ID: 3, PeerURLs: m.Peers[2:]}},
					added:       {{ID: 4, PeerURLs: m.Peers[2:]}},
					started:     {{ID: 4, PeerURLs: m.Peers[2:], ClientURLs: m.Clients[2:]}},
				}
				for i, state := range states {
					if state == down {
						continue
					}
					catchesUp := time.Now().Add(time.Minute)
					members := func() []*pb.Member {
						last := third[state]
						if (state == predecessor || state == unused) && time.Now().After(catchesUp) {
							last = third[added]
						}
						return append([]*pb.Member{{ID: 1, PeerURLs: m.Peers[:1]}, {ID: 2, PeerURLs: m.Peers[1:2]}}, last...)
					}
					server, port := grpc.NewServer(), bubble.Listen(t, strings.TrimPrefix(m.Peers[i], "http://"))
					pb.RegisterClusterServer(server, memberList{members: members})
					go func() { _ = server.Serve(port) }() // it ends with Stop
					defer server.Stop()
				}
				n, err := m.Open(t, 2, config.ClusterStateExisting)
				if err != nil {
					if c.refusal == "" || !strings.Contains(err.Error(), c.refusal) {
						t.Fatalf("got %v, want the refusal %q", err, c.refusal)
					}
					return
				}
				defer n.Close()
				if id := clusterOf(n).Self().Member; id != 4 || c.refusal != "" {
					t.Errorf("it has joined as member %d, want member 4 or the refusal %q", id, c.refusal)
				}
			})
		}
	}
}

package etcdv3

import (
	"context"
	"errors"
	"net"
	"sync/atomic"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"google.golang.org/grpc"

	"github.com/keelson-io/keelson/server/token"
)

// refusing returns services whose server refuses every request for keys, and the number of those requests.
func refusing(t *testing.T, refusal error) (*Locks, *atomic.Int64) {
	t.Helper()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	requests := new(atomic.Int64)
	g := grpc.NewServer(grpc.UnaryInterceptor(func(context.Context, any, *grpc.UnaryServerInfo, grpc.UnaryHandler) (any, error) {
		requests.Add(1)
		return nil, refusal
	}))
	pb.RegisterKVServer(g, pb.UnimplementedKVServer{})
	s, err := RegisterLocks(g, func(ctx context.Context) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "tcp", listener.Addr().String())
	}, new(token.Passes))
	if err != nil {
		t.Fatal(err)
	}
	go g.Serve(listener)
	t.Cleanup(func() { s.Stop(); g.Stop() })
	return s, requests
}

// Only the client can log in again. So a call with a stale login must fail at its first request.
func TestStaleLoginFailsAtOnce(t *testing.T) {
	for _, refusal := range []error{rpctypes.ErrGRPCInvalidAuthToken, rpctypes.ErrGRPCAuthOldRevision} {
		s, requests := refusing(t, refusal)
		check := func(_ any, err error) {
			t.Helper()
			if n := requests.Swap(0); n != 1 || !errors.Is(err, rpctypes.Error(refusal)) {
				t.Errorf("got %v after %d requests, want %v after one", err, n, refusal)
			}
		}
		locks := &lockServer{s: s, LockServer: v3lock.NewLockServer(s.client)}
		elections := &electionServer{s: s, ElectionServer: v3election.NewElectionServer(s.client)}
		name := []byte("a")
		check(locks.Lock(t.Context(), &v3lockpb.LockRequest{Name: name, Lease: 1}))
		check(locks.Unlock(t.Context(), &v3lockpb.UnlockRequest{Key: name}))
		check(elections.Campaign(t.Context(), &v3electionpb.CampaignRequest{Name: name, Lease: 1}))
		check(elections.Leader(t.Context(), &v3electionpb.LeaderRequest{Name: name}))
	}
}

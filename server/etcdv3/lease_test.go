package etcdv3

import (
	"context"
	"errors"
	"io"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/test/kit/simtime"
)

// distantLeader answers no renewal before it is released. It then answers the later leases first, and fails for one lease.
type distantLeader struct {
	leaders
	arrived  atomic.Int64
	released chan struct{}
	failing  int64
}

func (l *distantLeader) Leader(context.Context) (Leader, error) { return l, nil }

func (l *distantLeader) Renew(_ context.Context, lease int64) (ttl, position int64, err error) {
	l.arrived.Add(1)
	<-l.released
	time.Sleep(time.Second / time.Duration(lease))
	if lease == l.failing {
		return 0, 0, errLast
	}
	return 10, 0, nil
}

// renewingClient renews the leases from 1 to last, and then closes its side.
type renewingClient struct {
	pb.Lease_LeaseKeepAliveServer
	ctx        context.Context
	sent, last int64
	renewed    []int64
}

func (c *renewingClient) Context() context.Context { return c.ctx }

func (c *renewingClient) Recv() (*pb.LeaseKeepAliveRequest, error) {
	if c.sent++; c.sent > c.last {
		return nil, io.EOF
	}
	return &pb.LeaseKeepAliveRequest{ID: c.sent}, nil
}

func (c *renewingClient) Send(r *pb.LeaseKeepAliveResponse) error { return c.SendMsg(r) }

func (c *renewingClient) SendMsg(m any) error {
	c.renewed = append(c.renewed, m.(*pb.LeaseKeepAliveResponse).ID)
	return nil
}

func TestRenewalsOfOneStreamOverlap(t *testing.T) {
	const leases, atOnce = 600, 256
	for name, c := range map[string]struct {
		failing, answered int64
		want              error
	}{
		"all succeed": {answered: leases},
		"one fails":   {failing: 100, answered: 99, want: errLast},
	} {
		t.Run(name, func(t *testing.T) {
			simtime.Test(t, func(t *testing.T) {
				leader := &distantLeader{released: make(chan struct{}), failing: c.failing}
				s := &leaseServer{Server: New(Options{Store: emptyStore(t), LeaderFinder: leader, Timeout: time.Hour})}
				client, ended := &renewingClient{ctx: t.Context(), last: leases}, make(chan error)
				go func() { ended <- s.LeaseKeepAlive(client) }()
				synctest.Wait()
				if n := leader.arrived.Load(); n != atOnce {
					t.Errorf("%d renewals have reached the leader before its first response, want %d", n, atOnce)
				}
				close(leader.released)
				if err := <-ended; !errors.Is(err, c.want) || int64(len(client.renewed)) != c.answered || !slices.IsSorted(client.renewed) {
					t.Errorf("the stream ends with %v after the responses %v; want %v after %d in order", err, client.renewed, c.want, c.answered)
				}
				time.Sleep(time.Second) // the remaining renewals end
			})
		})
	}
}

package peer

import (
	"context"
	"net"
	"sync/atomic"
	"testing"
	"time"

	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/test/kit/bubble"
)

// stuckNetwork makes connections whose send buffers can be full. A write then waits until its connection is closed.
type stuckNetwork struct {
	machine.Network
	full atomic.Bool
}

func (n *stuckNetwork) Dial(ctx context.Context, d *net.Dialer, network, address string) (net.Conn, error) {
	conn, err := n.Network.Dial(ctx, d, network, address)
	if err != nil {
		return nil, err
	}
	open, end := context.WithCancel(context.Background())
	return stuckConn{Conn: conn, full: &n.full, closed: open.Done(), end: end}, nil
}

type stuckConn struct {
	net.Conn
	full   *atomic.Bool
	closed <-chan struct{}
	end    func()
}

func (c stuckConn) Write(p []byte) (int, error) {
	if c.full.Load() {
		<-c.closed
	}
	return c.Conn.Write(p)
}

func (c stuckConn) Close() error {
	defer c.end()
	return c.Conn.Close()
}

// SetPeers must not wait for a removed member that reads nothing. Send needs the same lock, so all heartbeats would stop.
func TestRemovingStuckMemberDoesNotBlock(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		m := start(t, memberOptions{})
		stuck := &stuckNetwork{Network: bubble.Machine(t).Net()}
		n := NewNetwork(NetworkOptions{Cluster: testCluster, Self: self, Machine: machine.Machine{Network: stuck}})
		defer n.Close()
		n.SetPeers(map[uint64][]string{other: {m.url}})
		reach(t, n, m, 1)
		stuck.full.Store(true)
		began := time.Now()
		n.SetPeers(nil)
		if took := time.Since(began); took > 0 {
			t.Errorf("SetPeers took %v", took)
		}
	})
}

package cluster_test

import (
	"context"
	"net"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/test/kit/bubble"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/sim/simdisk"
)

// peerLink is a network that loses all traffic between the members once "cut" is set. Clients still reach them.
type peerLink struct {
	machine.Network
	peerURLs []string
	cut      atomic.Bool
}

func (l *peerLink) Dial(ctx context.Context, dialer *net.Dialer, network, address string) (net.Conn, error) {
	conn, err := l.Network.Dial(ctx, dialer, network, address)
	if err != nil || !slices.Contains(l.peerURLs, "http://"+address) {
		return conn, err
	}
	return peerLinkConn{conn, l}, nil
}

type peerLinkConn struct {
	net.Conn
	link *peerLink
}

func (c peerLinkConn) Read(p []byte) (int, error) {
	for {
		if n, err := c.Conn.Read(p); err != nil || !c.link.cut.Load() {
			return n, err
		}
	}
}

func (c peerLinkConn) Write(p []byte) (int, error) {
	if c.link.cut.Load() {
		return len(p), nil
	}
	return c.Conn.Write(p)
}

// The two members of a pair lose each other while one is in its disk's reserve.
func TestMemberInReserveClaimsLate(t *testing.T) {
	const full, roomy = 0, 1
	// split calls beforeClaim whenever the member with room is about to note a claim on its disk.
	split := func(t *testing.T, beforeClaim func() error) *nt.Site {
		disks := []*simdisk.Disk{simdisk.New(t.TempDir(), 1), simdisk.New(t.TempDir(), 2)}
		for _, d := range disks {
			t.Cleanup(d.Close)
		}
		s := nt.NewSite(t, 2, "--witness="+t.TempDir())
		s.Dir = []string{disks[0].Dir(), disks[1].Dir()}
		link := &peerLink{Network: s.Machine.Network, peerURLs: s.Peers}
		s.Machine.Network = link
		s.Found()
		for range 9 { // a store below 8 MiB has no reserve
			s.Call(full, "a large put", func(ctx context.Context, conn *grpc.ClientConn) error {
				_, err := pb.NewKVClient(conn).Put(ctx, &pb.PutRequest{Key: []byte("large"), Value: make([]byte, 1<<20)})
				return err
			})
		}
		awaitWholePair(s)
		disks[full].SetFree(2 << 20)
		s.Put(roomy, "small") // only a growing log measures its disk
		s.AwaitCondition(condition.DiskFull, 1, full)
		disks[roomy].OnOp(func(op disk.Op) error {
			if op.Kind == disk.Create && strings.HasSuffix(op.Path, ".pact.new") {
				return beforeClaim()
			}
			return nil
		})
		link.cut.Store(true)
		return s
	}
	bubble.Each(t, map[string]func(*testing.T){
		"a slower partner with room wins": func(t *testing.T) {
			s := split(t, func() error {
				time.Sleep(time.Second) // more than a leader's head start, and less than a stall
				return nil
			})
			s.AwaitLog(full, "the witness says that n1 has taken over")
			s.Put(roomy, "alone")
		},
		"it goes on if the partner cannot claim": func(t *testing.T) {
			s := split(t, func() error { return syscall.EIO })
			s.AwaitCondition(condition.OneDisk, 1, full)
			s.WantKeys("large small", full)
		},
	})
}

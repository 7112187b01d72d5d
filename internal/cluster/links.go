package cluster

import (
	"context"
	"fmt"
	"maps"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/connectivity"

	"github.com/keelson-io/keelson/drivers/raft"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/server/peer"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// links keeps the connections to the other members in line with the log. It is safe for concurrent use.
type links struct {
	*replica
	// routes returns the URLs at which the members are called. It is called with mu held.
	routes func(known map[uint64][]string) map[uint64][]string
	// changed signals a change of members or alarms to Cluster.run.
	changed chan struct{}

	mu        sync.Mutex
	net       *peer.Network // nil before start
	addresses addresses
	// dropTimers holds the timers that dropPeerLater has started, by member ID. The map is empty once the cluster is closed.
	dropTimers map[uint64]*time.Timer
	closed     bool
	// calledAt holds the time at which each member last reported its URLs. A member does that on each new connection.
	calledAt map[uint64]time.Time
}

func newLinks(r *replica) *links {
	return &links{
		replica: r, changed: make(chan struct{}, 1), dropTimers: map[uint64]*time.Timer{}, calledAt: map[uint64]time.Time{},
		routes:    func(known map[uint64][]string) map[uint64][]string { return known },
		addresses: addresses{dropped: map[uint64]bool{}, claims: map[uint64]peerLocation{}},
	}
}

// known returns a copy of the members' URLs.
func (l *links) known() map[uint64][]string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return maps.Clone(l.addresses.urls)
}

func (l *links) seed(members []*pb.Member) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.addresses.seed(members)
}

// connect updates the connections to match the members in the log and in Raft's configuration.
func (l *links) connect(ix *mvcc.Index) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.net == nil {
		return
	}
	for _, id := range l.addresses.update(ix, l.log.Configured) {
		l.dropPeerLater(id)
	}
	if m := ix.MemberByID(l.Self().Member); m != nil {
		l.net.Located(m.PeerURLs, m.Position())
	}
	l.net.SetPeers(l.routes(l.addresses.urls))
}

// recordPeerURLs is called when another member reports its own peer URLs.
func (l *links) recordPeerURLs(id uint64, w peerLocation) {
	l.mu.Lock()
	defer l.mu.Unlock()
	ix := l.store.Index()
	if ix.MemberByID(id) != nil {
		l.calledAt[id] = time.Now()
	}
	if !l.addresses.recordClaim(ix, id, w) {
		return
	}
	l.logger.Info("a member has a new peer URL", "member", fmt.Sprintf("%x", id), "peer-urls", w.urls)
	if l.net != nil && l.addresses.urls != nil {
		l.net.SetPeers(l.routes(l.addresses.urls))
	}
}

// dropDelay is the minimum time that a removed member stays connected.
const dropDelay = 5 * time.Second

// dropPeer closes the connections to a removed member. If the member is still in Raft's configuration, dropPeer tries again later.
func (l *links) dropPeer(id uint64) {
	configured := l.log.Configured(id)
	l.mu.Lock()
	if configured {
		l.dropPeerLater(id)
	} else {
		l.addresses.dropped[id] = true
	}
	l.mu.Unlock()
	if !configured {
		l.connect(l.store.Index())
		wait.Nudge(l.changed)
	}
}

// dropPeerLater schedules dropPeer, unless the cluster is closed. The caller holds l.mu.
func (l *links) dropPeerLater(id uint64) {
	if !l.closed {
		l.dropTimers[id] = time.AfterFunc(dropDelay, func() { l.dropPeer(id) })
	}
}

// disconnect closes all peer connections. The log must be closed first.
func (l *links) disconnect() {
	l.mu.Lock()
	l.closed = true
	for id, timer := range l.dropTimers {
		timer.Stop()
		delete(l.dropTimers, id)
	}
	net := l.net
	l.mu.Unlock()
	if net != nil {
		net.Close()
	}
}

func (l *links) connections() *peer.Network {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.net
}

// network connects this member to the others.
func (l *links) network(id raft.Identity, removedBy, lostData func(by uint64), published func() uint64) raft.Network {
	net := peer.NewNetwork(peer.NetworkOptions{
		Machine: l.dialing.Machine,
		Count:   l.peerCounter,
		Cluster: id.Cluster, Self: id.Member, Origin: id.Origin, TLS: l.dialing.TLS, LocalAddr: l.dialing.LocalAddr, Logger: l.logger,
		Unreachable: l.log.Unreachable, Refused: l.log.Refused, SnapshotLost: l.log.SnapshotLost, Removed: removedBy,
		AwaitsFirstEntry: l.log.AwaitsFirstEntry, LostData: lostData, Published: published,
	})
	l.mu.Lock()
	l.net = net
	net.SetPeers(l.routes(l.addresses.urls))
	l.mu.Unlock()
	return copier{net, l.counted}
}

// Conn returns the connection to a member, or nil if the member is not connected.
func (l *links) Conn(id uint64) *grpc.ClientConn {
	net := l.connections()
	if id == 0 || net == nil {
		return nil
	}
	if conn, err := net.Conn(id); err == nil && conn.GetState() == connectivity.Ready {
		return conn
	}
	return nil
}

// awaitConn waits until there is a connection to a member, or ctx ends.
func (l *links) awaitConn(ctx context.Context, id uint64) *grpc.ClientConn {
	net := l.connections()
	for id != 0 && net != nil && ctx.Err() == nil {
		conn, err := net.Conn(id)
		if err != nil {
			// The member's URLs are not in the log yet. Wait and try again.
			wait.Sleep(ctx, memberRetry)
			continue
		}
		state := conn.GetState()
		if state == connectivity.Ready {
			return conn
		}
		conn.WaitForStateChange(ctx, state)
	}
	return nil
}

// justCalled reports whether a member has connected so recently that this member's own connection to it may still be dead or pending.
func (l *links) justCalled(id uint64) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return time.Since(l.calledAt[id]) < l.leaderTimeout()
}

// ActiveSince implements etcdv3.Members.
func (l *links) ActiveSince(id uint64) time.Time {
	// A removed member stays connected for a while, but must not count as active.
	if net := l.connections(); net != nil && l.store.Index().MemberByID(id) != nil {
		return net.ActiveSince(id)
	}
	return time.Time{}
}

func (l *links) peerCounter(id uint64) peer.Counter { return l.counted.Peer(id) }

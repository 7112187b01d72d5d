package cluster

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/status"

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

// addresses holds the peer URLs that this member uses to reach the other members.
type addresses struct {
	// urls maps member IDs to the peer URLs in the log. Until the log lists members, the URLs come from the flags or from another
	// member. The map is nil while no URLs are known.
	urls map[uint64][]string
	// claims holds the URLs that members report for themselves. A claim is kept until the local log has the entry that set these URLs.
	claims map[uint64]peerLocation
	// dropped has a key for each removed member. The value is false while that member stays connected.
	// links.dropPeer sets the value to true when it is time to disconnect the member.
	dropped map[uint64]bool
	// position is the log position of the newest mvcc.Index that the update method has received.
	position int64
}

// peerLocation is a member's peer URLs, with the position of the entry that set them.
type peerLocation struct {
	urls     []string
	position int64
}

// maxClaims limits the size of addresses.claims, because anybody who reaches the peer port can claim to be a member.
const maxClaims = 64

// recordClaim stores the URLs that a member reports for itself, if they are newer than the known URLs.
// It reports whether the member's URLs changed.
//
// A member's URLs may have changed while this server was down. Without the claim, this server would reply to the old URLs, and would
// never receive the entry with the new URLs. The member may even have joined in that time, and may now be the leader.
// So this function also accepts a sender that the local log does not list. The position in that sender's claim must be after the end
// of the local log.
func (a *addresses) recordClaim(ix *mvcc.Index, id uint64, w peerLocation) bool {
	m := ix.MemberByID(id)
	_, met := a.urls[id]
	switch {
	case ix.Removed(id), m == nil && len(ix.Members()) == 0 && !met:
		return false // the sender was removed, or is unknown
	case m == nil && len(ix.Members()) > 0 && (w.position <= ix.End.Position || len(a.claims) >= maxClaims):
		return false // probably not a member
	case m != nil && m.Position() >= w.position, a.claims[id].position >= w.position:
		return false
	}
	a.claims[id] = w
	moved := !slices.Equal(a.urls[id], w.urls)
	if a.urls != nil {
		a.urls[id] = w.urls
	}
	return moved
}

// seed sets the URLs from the member list of another server.
func (a *addresses) seed(members []*pb.Member) {
	a.urls = map[uint64][]string{}
	for _, m := range members {
		a.urls[m.ID] = m.PeerURLs
		if w, ok := a.claims[m.ID]; ok {
			a.urls[m.ID] = w.urls // a member knows its own URLs best
		}
	}
}

// update sets the URLs from the index. It returns each newly removed member once, for the caller to disconnect later.
//
// Raft may need the vote of a removed member to commit the removal. So this server keeps the member's URLs, even across a restart,
// until the member leaves Raft's configuration. The member stays connected a little longer, so that it can answer pending requests
// and learn of its removal.
func (a *addresses) update(ix *mvcc.Index, configured func(id uint64) bool) (removed []uint64) {
	if ix.End.Position < a.position {
		return nil // an earlier call already received a newer mvcc.Index
	}
	a.position = ix.End.Position
	if len(ix.Members()) == 0 {
		return nil
	}
	urls := map[uint64][]string{}
	for _, m := range ix.Members() {
		urls[m.ID] = m.PeerURLs
		if w := a.claims[m.ID]; w.position > m.Position() {
			urls[m.ID] = w.urls
		} else {
			delete(a.claims, m.ID)
		}
	}
	for id, w := range a.claims {
		switch {
		case ix.MemberByID(id) != nil:
		case !ix.Removed(id) && w.position > ix.End.Position:
			urls[id] = w.urls
		default:
			delete(a.claims, id)
		}
	}
	for _, m := range ix.RemovedMembers() {
		at, connected := a.urls[m.ID]
		if len(m.PeerURLs) > 0 {
			at = m.PeerURLs
		}
		dropped, scheduled := a.dropped[m.ID]
		if len(at) == 0 || !configured(m.ID) && (!connected || dropped) {
			continue
		}
		urls[m.ID] = at
		if !scheduled || dropped {
			a.dropped[m.ID] = false
			removed = append(removed, m.ID)
		}
	}
	a.urls = urls
	return removed
}

// Contact is one URL at which this member calls another.
type Contact struct {
	ID        uint64
	Name, URL string
	// Connected is set if a connection to the member is open, at any of its URLs.
	Connected bool
}

// Contacts returns the URLs of the other members in a fixed order, and the settings for dialing them.
func (c *Cluster) Contacts() (all []Contact, _ peer.Dialing) {
	ix := c.store.Index()
	c.links.mu.Lock()
	routes := maps.Clone(c.links.routes(c.links.addresses.urls))
	c.links.mu.Unlock()
	for _, id := range slices.Sorted(maps.Keys(routes)) {
		if id == c.Self().Member || ix.Removed(id) {
			continue
		}
		for _, url := range routes[id] {
			all = append(all, Contact{ID: id, Name: c.nameOf(id), URL: url, Connected: c.Conn(id) != nil})
		}
	}
	return all, c.dialing
}

// TooOld reports whether this member refuses another because of its release.
func (c *Cluster) TooOld(id uint64) bool { return c.connections().TooOld(id) }

// StillAnswers reports whether a member answers a call on a connection that is already open.
func (c *Cluster) StillAnswers(ctx context.Context, id uint64) bool {
	conn := c.Conn(id)
	if conn == nil {
		return false
	}
	_, err := pb.NewClusterClient(conn).MemberList(ctx, &pb.MemberListRequest{})
	code := status.Code(err) // a refusal is an answer too
	return code != codes.Unavailable && code != codes.DeadlineExceeded && code != codes.Canceled
}

package peer

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/resolver"

	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/server/peer/peerpb"
)

// NetworkOptions configures a Network.
type NetworkOptions struct {
	// Cluster is the cluster's ID, and Self is this member's ID.
	Cluster, Self uint64
	// Origin identifies the log that the cluster started with, such as a restored snapshot. It is 0 if the cluster started empty.
	Origin uint64
	// TLS returns the configuration for https and unixs URLs. It is called at each handshake. Optional.
	TLS func() *tls.Config
	// LocalAddr is the source address. If it is zero, the system chooses.
	LocalAddr netip.Addr
	// Machine replaces the system's network. Only tests set it.
	Machine machine.Machine
	// Count returns the Counter for the traffic with a member. It must always return the same Counter for an ID. Optional.
	Count func(id uint64) Counter
	// Logger receives connection events. Optional.
	Logger *slog.Logger
	// Unreachable is called when messages to a member are lost. After a loss, a connection reports no further losses until it has sent a
	// message successfully. Optional.
	Unreachable func(id uint64)
	// Refused is called whenever nothing listens at a member's address. Optional.
	Refused func(id uint64)
	// SnapshotLost is called when a MsgSnap was dropped or its stream broke, so that Raft stops waiting for the result. Optional.
	SnapshotLost func(id uint64)
	// Removed is called whenever another member refuses a call with ErrRemoved. Optional.
	Removed func(by uint64)
	// AwaitsFirstEntry reports whether this is a founding member without any Raft entry. Such a member is new, or has lost its data.
	// Each outgoing call carries the result, and the receiver checks it with GuardOptions.HadEntries. Optional.
	AwaitsFirstEntry func() bool
	// Published returns 0 until this member's own store has its client URLs, and then the time at which its data began. Each outgoing
	// call carries the result, for GuardOptions.Published. Optional.
	Published func() (began uint64)
	// LostData is called when another member refuses a call with ErrLostData. Optional.
	LostData func(by uint64)
	// DialTimeout bounds one attempt to connect to one address; 0 means 1.5 s.
	DialTimeout time.Duration
	// repeat is the interval between log lines about an unreachable member; 0 means a minute.
	repeat time.Duration
}

// Network manages a member's connections to the other members. It is safe for concurrent use. A callback must not call Close,
// because Close waits for callbacks.
type Network struct {
	o       NetworkOptions
	reports *reports
	ctx     context.Context // ends with Close
	cancel  context.CancelFunc
	running sync.WaitGroup
	at      atomic.Pointer[peerpb.Whereabouts] // this member's URLs; nil until Located is called

	mu     sync.RWMutex
	peers  map[uint64]*peer
	closed bool
}

// peer is another member.
type peer struct {
	urls []string // sorted
	// peer.next holds the member's new URLs while the old connections still work, and is nil otherwise. Network.mu guards the field.
	next    []string
	cancel  context.CancelFunc
	appends *link
	control *link
	calls   *link // carries no Raft messages
	forward *forwarder
}

// NewNetwork returns a Network without peers. It must be closed.
func NewNetwork(o NetworkOptions) *Network {
	if o.Logger == nil {
		o.Logger = slog.New(slog.DiscardHandler)
	}
	o.DialTimeout = cmp.Or(o.DialTimeout, defaultDialTimeout)
	o.repeat = cmp.Or(o.repeat, defaultRepeat)
	n := &Network{o: o, peers: map[uint64]*peer{}}
	n.reports = newReports(&n.o)
	n.ctx, n.cancel = context.WithCancel(context.Background())
	n.running.Go(func() { n.reports.run(n.ctx) })
	return n
}

// SetPeers sets the other members and their URLs, without blocking. Connections to removed members are closed, and calls on them fail.
//
// If a member's URLs change, the connections to the old URLs stay in use until all of those connections are broken.
// The reason is that the member listens on its new URLs only after it restarts.
func (n *Network) SetPeers(urls map[uint64][]string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.closed {
		return
	}
	for id, p := range n.peers {
		list, known := urls[id]
		switch known = known && id != n.o.Self; {
		case known && slices.Equal(p.urls, slices.Sorted(slices.Values(list))):
			p.next = nil
		case known && p.connected():
			p.next = list
		default:
			n.disconnect(p)
			delete(n.peers, id)
		}
	}
	for id, list := range urls {
		if id != n.o.Self && n.peers[id] == nil {
			n.add(id, list)
		}
	}
}

// Located announces this member's URLs to the other members. The position identifies the log entry that set the URLs.
// A call has an effect only if its position is the highest so far.
func (n *Network) Located(urls []string, position int64) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.at.Load().GetPosition() >= position {
		return
	}
	n.at.Store(&peerpb.Whereabouts{PeerUrls: urls, Position: position})
	for _, p := range n.peers {
		p.calls.announce()
	}
}

// add starts to connect to a member. n.mu must be held.
func (n *Network) add(id uint64, urls []string) {
	p, err := n.connect(id, urls)
	if err != nil {
		n.o.Logger.Error("cannot connect to a member", "member", hex(id), "error", err)
		return
	}
	n.peers[id] = p
}

// switchURLs connects to a member's new URLs once all old connections are broken. Until then, a broken connection redials the old URLs.
func (n *Network) switchURLs(id uint64, p *peer) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.closed || n.peers[id] != p || p.next == nil || p.connected() {
		return
	}
	n.disconnect(p)
	delete(n.peers, id)
	n.add(id, p.next)
}

// connect starts the connections to a member.
func (n *Network) connect(id uint64, urls []string) (*peer, error) {
	addresses, err := parseURLs(urls)
	if err != nil {
		return nil, err
	}
	p := &peer{urls: slices.Sorted(slices.Values(urls))}
	c := common{id: id, reports: n.reports, healthLog: newHealthLog(&n.o, id, p.urls), presence: newPresence()}
	// The control link comes first, because heartbeats and votes are the most urgent messages when a member is reachable again.
	if p.control, err = n.link(c, "control", addresses); err == nil {
		if p.appends, err = n.link(c, "appends", addresses); err == nil {
			p.calls, err = n.link(c, "calls", addresses)
		}
	}
	if err != nil {
		p.closeConns()
		return nil, err
	}
	p.control.back = p.retry
	p.calls.queue.lossReported = true // this link has no Raft messages, so never report a loss
	p.calls.at = n.at.Load
	p.forward = newForwarder(p.calls.conn)
	ctx, cancel := context.WithCancel(n.ctx)
	p.cancel = cancel
	if of := n.counter(id); of != nil {
		for _, l := range p.links() {
			l.queue.dropped = of.SendFailed
		}
		p.calls.onDisconnect = of.Disconnected
		n.running.Go(func() { probe(ctx, p.control.conn, of) })
	}
	for _, l := range p.links() {
		l.onStreamEnd = func() { n.switchURLs(id, p) }
		n.running.Go(func() { l.run(ctx) })
	}
	return p, nil
}

// link creates one of the three connections to a member.
func (n *Network) link(c common, name string, addresses []resolver.Address) (*link, error) {
	l := &link{common: c, name: name, isControl: name == "control", queue: newQueue(), announcements: make(chan struct{}, 1)}
	l.healthLog.streamDown(name)
	o := dialOptions{tls: n.o.TLS, local: n.o.LocalAddr, timeout: n.o.DialTimeout, silence: maxSilence, count: n.counter(l.id)}
	o.machine = n.o.Machine
	o.dialed = func(conn net.Conn) { l.socket.Store(&conn) }
	o.refused = func() { n.reports.add(eventRefused, l.id) }
	if !l.isControl {
		o.beforeDial = l.presence.wait
	}
	who := caller{cluster: n.o.Cluster, from: n.o.Self, to: l.id, origin: n.o.Origin}
	var err error
	l.conn, err = o.dial(addresses, grpc.WithUnaryInterceptor(n.unary(who)), grpc.WithStreamInterceptor(n.stream(who)))
	if err != nil {
		return nil, err
	}
	return l, nil
}

// counter returns the Counter for a member, or nil.
func (n *Network) counter(id uint64) Counter {
	if n.o.Count == nil {
		return nil
	}
	return n.o.Count(id)
}

func (p *peer) links() []*link { return []*link{p.control, p.appends, p.calls} }

func (p *peer) connected() bool {
	return slices.ContainsFunc(p.links(), func(l *link) bool { return l.active.Load() != 0 })
}

// disconnect stops a peer's goroutines and closes its connections. It waits for neither; Network.Close does. n.mu must be held.
func (n *Network) disconnect(p *peer) {
	p.cancel()
	n.running.Go(p.closeConns) // gRPC takes five seconds to close a connection whose send buffer is full
}

func (p *peer) closeConns() {
	for _, l := range p.links() {
		if l != nil {
			l.conn.Close()
		}
	}
}

func (n *Network) peer(id uint64) *peer {
	n.mu.RLock()
	defer n.mu.RUnlock()
	return n.peers[id]
}

// Send queues or drops each message, and never blocks. Order is kept within each connection; see the package comment. The caller
// must not modify the messages afterwards.
func (n *Network) Send(messages []*raftpb.Message) {
	for _, m := range messages {
		p := n.peer(m.GetTo())
		switch {
		case p == nil:
			if of := n.counter(m.GetTo()); of != nil {
				of.SendFailed(1)
			}
			n.reports.reportLoss(m.GetTo(), loss{unreachable: true, snapshot: m.GetType() == raftpb.MsgSnap})
		case m.GetType() == raftpb.MsgApp || len(m.GetEntries()) > 0:
			p.appends.send(m)
		default:
			p.control.send(m)
		}
	}
}

// Conn returns the connection for gRPC calls to a member. Do not close the connection.
// Calls fail at once while the member is unreachable.
func (n *Network) Conn(id uint64) (*grpc.ClientConn, error) {
	p := n.peer(id)
	if p == nil {
		return nil, fmt.Errorf("%w: %x", ErrUnknownPeer, id)
	}
	return p.calls.conn, nil
}

// ActiveSince returns the time at which a member accepted the current "calls" stream, or the zero time if there is no such stream.
func (n *Network) ActiveSince(id uint64) time.Time {
	if p := n.peer(id); p != nil {
		if t := p.calls.active.Load(); t != 0 {
			return time.Unix(0, t)
		}
	}
	return time.Time{}
}

// URLs returns the URLs that the connections to a member use. They may be older than those of the last SetPeers.
func (n *Network) URLs(id uint64) []string {
	if p := n.peer(id); p != nil {
		return slices.Clone(p.urls)
	}
	return nil
}

// Retry reconnects to a member without waiting for the backoff. Call Retry when the member is known to be up.
func (n *Network) Retry(id uint64) {
	if p := n.peer(id); p != nil {
		p.retry()
	}
}

func (p *peer) retry() {
	for _, l := range p.links() {
		// Only the state TransientFailure has a backoff. In other states, a reset could race with gRPC's creation of transports.
		if l.conn.GetState() == connectivity.TransientFailure {
			l.conn.ResetConnectBackoff()
		}
	}
}

// Close closes all connections. It waits for the Network's goroutines, except for those that forward calls.
func (n *Network) Close() {
	n.mu.Lock()
	n.closed = true
	for id, p := range n.peers {
		n.disconnect(p)
		delete(n.peers, id)
	}
	n.mu.Unlock()
	n.cancel()
	n.running.Wait()
}

// unary returns an interceptor that adds the caller's metadata to each call, and passes errors through checkRefusal.
func (n *Network) unary(who caller) grpc.UnaryClientInterceptor {
	return func(ctx context.Context, method string, req, reply any, conn *grpc.ClientConn, next grpc.UnaryInvoker, opts ...grpc.CallOption) error {
		return n.checkRefusal(who.to, next(n.withState(who).attach(ctx), method, req, reply, conn, opts...))
	}
}

func (n *Network) stream(who caller) grpc.StreamClientInterceptor {
	return func(ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn, method string, next grpc.Streamer, opts ...grpc.CallOption) (grpc.ClientStream, error) {
		s, err := next(n.withState(who).attach(ctx), desc, conn, method, opts...)
		if err != nil {
			return nil, n.checkRefusal(who.to, err)
		}
		return &checkedStream{ClientStream: s, network: n, to: who.to}, nil
	}
}

func (n *Network) withState(who caller) caller {
	who.noEntries = n.o.AwaitsFirstEntry != nil && n.o.AwaitsFirstEntry()
	if n.o.Published != nil {
		who.published = n.o.Published()
	}
	return who
}

// checkRefusal converts a refusal by the other member's Guard to an error such as ErrRemoved.
// For ErrRemoved and ErrLostData, checkRefusal also schedules the matching callback of NetworkOptions.
func (n *Network) checkRefusal(to uint64, err error) error {
	if err == nil {
		return nil
	}
	err = decodeRefusal(err)
	switch {
	case errors.Is(err, ErrRemoved):
		n.reports.add(eventRemoved, to)
	case errors.Is(err, ErrLostData):
		n.reports.add(eventLostData, to)
	}
	return err
}

// checkedStream passes receive errors through checkRefusal.
type checkedStream struct {
	grpc.ClientStream
	network *Network
	to      uint64
}

func (s *checkedStream) RecvMsg(m any) error {
	return s.network.checkRefusal(s.to, s.ClientStream.RecvMsg(m))
}

// event is a reason to call one of the callbacks in NetworkOptions. Queued events are reported in the order of the constants below.
type event int

const (
	eventUnreachable event = iota
	eventSnapshotLost
	eventRemoved
	eventLostData
	eventRefused
	eventCount
)

// reports runs the callbacks of a Network on one goroutine. If the same event is queued several times, its callback runs once.
type reports struct {
	callbacks [eventCount]func(id uint64) // an element may be nil
	wake      chan struct{}

	mu     sync.Mutex
	queued [eventCount]map[uint64]bool // the IDs of the members to report
}

func newReports(o *NetworkOptions) *reports {
	return &reports{wake: make(chan struct{}, 1), callbacks: [eventCount]func(uint64){
		eventUnreachable: o.Unreachable, eventSnapshotLost: o.SnapshotLost, eventRemoved: o.Removed, eventLostData: o.LostData,
		eventRefused: o.Refused,
	}}
}

// add queues an event about a member.
func (r *reports) add(e event, id uint64) {
	if r.callbacks[e] == nil {
		return
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.queued[e] == nil {
		r.queued[e] = map[uint64]bool{}
	}
	r.queued[e][id] = true
	wait.Nudge(r.wake)
}

func (r *reports) reportLoss(id uint64, l loss) {
	if l.unreachable {
		r.add(eventUnreachable, id)
	}
	if l.snapshot {
		r.add(eventSnapshotLost, id)
	}
}

// run calls the callbacks until ctx ends.
func (r *reports) run(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-r.wake:
		}
		r.mu.Lock()
		queued := r.queued
		clear(r.queued[:])
		r.mu.Unlock()
		for e, ids := range queued {
			for id := range ids {
				r.callbacks[e](id)
			}
		}
	}
}

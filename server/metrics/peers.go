package metrics

import (
	"maps"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/status"
)

// Peer counts the traffic between this member and another member. A Peer's methods may be called concurrently.
type Peer struct {
	sent, received           atomic.Uint64 // bytes
	sendFailed, receiveFails atomic.Uint64 // messages
	disconnected             atomic.Uint64
	trips                    *histogram
	out, in                  copies
}

// copies counts database transfers in one direction. etcd calls them snapshots.
type copies struct {
	running      atomic.Int64
	done, failed atomic.Uint64
	took         *histogram
}

// Sent and Received count bytes.
func (p *Peer) Sent(bytes int)     { p.sent.Add(uint64(bytes)) }
func (p *Peer) Received(bytes int) { p.received.Add(uint64(bytes)) }

// SendFailed counts dropped outgoing messages. ReceiveFailed counts an incoming message that was not accepted.
func (p *Peer) SendFailed(messages int) { p.sendFailed.Add(uint64(messages)) }
func (p *Peer) ReceiveFailed()          { p.receiveFails.Add(1) }

// Disconnected is called when the connection to the member breaks.
func (p *Peer) Disconnected() { p.disconnected.Add(1) }

// RoundTrip records a round-trip time to the member.
func (p *Peer) RoundTrip(took time.Duration) { p.trips.observe(int64(took)) }

// Sending and Receiving record the start of a database transfer. Call the returned function when the transfer is over.
func (p *Peer) Sending() (ended func(error))   { return p.out.begin() }
func (p *Peer) Receiving() (ended func(error)) { return p.in.begin() }

func (c *copies) begin() (ended func(error)) {
	start := time.Now()
	c.running.Add(1)
	return func(err error) {
		c.running.Add(-1)
		if err != nil {
			c.failed.Add(1)
			return
		}
		c.done.Add(1)
		c.took.observe(int64(time.Since(start)))
	}
}

type peers struct {
	mu    sync.Mutex
	known map[uint64]*Peer
}

// maxPeers limits the number of member IDs in labels. Further members are counted under ID 0, which etcd uses for an unknown member.
const maxPeers = 64

// Peer returns the counters for another member. It creates them on first use.
func (m *Metrics) Peer(id uint64) *Peer {
	m.peers.mu.Lock()
	defer m.peers.mu.Unlock()
	if m.peers.known[id] == nil && len(m.peers.known) >= maxPeers {
		id = 0
	}
	p := m.peers.known[id]
	if p == nil {
		p = &Peer{trips: newSeconds(100*time.Microsecond, 16)}
		p.out.took, p.in.took = newSeconds(100*time.Millisecond, 10), newSeconds(100*time.Millisecond, 10)
		m.peers.known[id] = p
	}
	return p
}

// all returns the counters by member ID.
func (p *peers) all() map[uint64]*Peer {
	p.mu.Lock()
	defer p.mu.Unlock()
	return maps.Clone(p.known)
}

// hex formats a member ID as in etcd's labels.
func hex(id uint64) string { return strconv.FormatUint(id, 16) }

// network adds the peer metrics to f. As in etcd, a removed member keeps its counters until a restart.
func (m *Metrics) network(f *set, s Sources) {
	local := []string{"Local", "Remote"}
	f.add("etcd_network_known_peers", "The current number of known peers: 1 for each member, this one included, and 0 for one that was removed.", local, func(e emitter) {
		members := s.Members()
		for _, id := range members {
			e.value(prometheus.GaugeValue, 1, hex(s.Member), hex(id))
		}
		for id := range m.peers.all() {
			if id != 0 && !slices.Contains(members, id) {
				e.value(prometheus.GaugeValue, 0, hex(s.Member), hex(id))
			}
		}
	})
	f.add("etcd_network_active_peers", "The current number of active peer connections: 1 for each other member that this one is connected to.", local, func(e emitter) {
		known := m.peers.all()
		for _, id := range s.Members() {
			if id != s.Member && known[id] != nil {
				e.value(prometheus.GaugeValue, oneIf(s.Connected(id)), hex(s.Member), hex(id))
			}
		}
	})
	each := func(kind prometheus.ValueType, read func(*Peer) float64, labels ...string) func(emitter) {
		return func(e emitter) {
			for id, p := range m.peers.all() {
				e.value(kind, read(p), append(slices.Clone(labels), hex(id))...)
			}
		}
	}
	counter := func(name, label, help string, n func(*Peer) *atomic.Uint64) {
		f.add(name, help, []string{label}, each(prometheus.CounterValue, func(p *Peer) float64 { return float64(n(p).Load()) }))
	}
	distribution := func(name, label, help string, h func(*Peer) *histogram) {
		f.add(name, help, []string{label}, func(e emitter) {
			for id, p := range m.peers.all() {
				e.histogram(h(p), hex(id))
			}
		})
	}
	f.add("etcd_network_disconnected_peers_total", "The total number of broken connections to each peer.", local,
		each(prometheus.CounterValue, func(p *Peer) float64 { return float64(p.disconnected.Load()) }, hex(s.Member)))
	counter("etcd_network_peer_sent_bytes_total", "To", "The total number of bytes sent to peers.", func(p *Peer) *atomic.Uint64 { return &p.sent })
	counter("etcd_network_peer_received_bytes_total", "From", "The total number of bytes received from peers.", func(p *Peer) *atomic.Uint64 { return &p.received })
	counter("etcd_network_peer_sent_failures_total", "To", "The total number of send failures to peers: Raft messages that were dropped.", func(p *Peer) *atomic.Uint64 { return &p.sendFailed })
	counter("etcd_network_peer_received_failures_total", "From", "The total number of Raft messages from peers that this member dropped.", func(p *Peer) *atomic.Uint64 { return &p.receiveFails })
	distribution("etcd_network_peer_round_trip_time_seconds", "To", "Round-Trip-Time histogram between peers, measured every few seconds.", func(p *Peer) *histogram { return p.trips })
	for _, way := range []struct {
		name, label, noun string
		of                func(*Peer) *copies
	}{
		{"send", "To", "sends", func(p *Peer) *copies { return &p.out }},
		{"receive", "From", "receives", func(p *Peer) *copies { return &p.in }},
	} {
		name, help := "etcd_network_snapshot_"+way.name, " snapshot "+way.noun+": copies of the database for a member that is far behind."
		f.add(name+"_inflights_total", "Total number of inflight"+help, []string{way.label}, each(prometheus.GaugeValue, func(p *Peer) float64 { return float64(way.of(p).running.Load()) }))
		counter(name+"_success", way.label, "Total number of successful"+help, func(p *Peer) *atomic.Uint64 { return &way.of(p).done })
		counter(name+"_failures", way.label, "Total number of failed"+help, func(p *Peer) *atomic.Uint64 { return &way.of(p).failed })
		distribution(name+"_total_duration_seconds", way.label, "Total latency distributions of"+help, func(p *Peer) *histogram { return way.of(p).took })
	}
}

// promotions counts the learner promotions that this member handled as the leader.
type promotions struct {
	mu        sync.Mutex
	succeeded uint64
	failed    map[string]uint64 // by the reason
}

// maxReasons bounds the number of reason labels. Reasons beyond that limit are counted under otherReason.
const (
	maxReasons  = 16
	otherReason = "other"
)

func (p *promotions) handled(err error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if err == nil {
		p.succeeded++
		return
	}
	reason := status.Convert(err).Message()
	if _, known := p.failed[reason]; !known && len(p.failed) >= maxReasons {
		reason = otherReason
	}
	p.failed[reason]++
}

func (p *promotions) addTo(f *set) {
	f.counter("etcd_server_learner_promote_successes", "The total number of successful learner promotions while this member is leader.", func() float64 {
		p.mu.Lock()
		defer p.mu.Unlock()
		return float64(p.succeeded)
	})
	f.add("etcd_server_learner_promote_failures", "The total number of failed learner promotions (likely learner not ready) while this member is leader.", []string{"Reason"}, func(e emitter) {
		p.mu.Lock()
		defer p.mu.Unlock()
		for reason, n := range p.failed {
			e.value(prometheus.CounterValue, float64(n), reason)
		}
	})
}

// Forwarded returns the observer for calls that other members forward to this one.
func (m *Metrics) Forwarded() Forwarded { return Forwarded{m} }

// Forwarded counts only the results of learner promotions. The call itself is counted by the member that forwarded it.
type Forwarded struct{ m *Metrics }

// Started does nothing.
func (Forwarded) Started(string, string, string) {}

// Handled is called when a forwarded call has ended.
func (f Forwarded) Handled(_, method string, err error, _ time.Duration) {
	f.m.countPromotion(method, err)
}

func (m *Metrics) countPromotion(method string, err error) {
	if method == pb.Cluster_MemberPromote_FullMethodName && m.isLeader() {
		m.promoted.handled(err)
	}
}

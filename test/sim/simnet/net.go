// Package simnet is TCP and DNS in memory, for tests in a testing/synctest bubble. It opens no socket.
//
// A Net has Hosts, and a Host runs Processes. A Process is a machine.Network. The network keeps TCP's promises:
//
//   - The bytes of a connection arrive in order and once, until the connection breaks.
//   - A cut loses nothing. The bytes arrive soon after it ends, as if they were sent again.
//   - A killed process closes its connections. A host without power says nothing, and resets them when it is back.
//
// A write never waits: gRPC's own windows slow a sender down. One lock guards all state, and nobody waits while holding it.
package simnet

import (
	"math/rand/v2"
	"net/netip"
	"sync"
	"time"
)

// Net is one network. Its methods, and those of its parts, are safe for concurrent use.
type Net struct {
	mu    sync.Mutex
	rng   *rand.Rand
	hosts map[string]*Host // by name, and by address
	paths map[[2]*Host]*path
	conns map[*conn]struct{} // the open ends
}

// path is one direction between two hosts.
type path struct {
	cuts  int
	delay time.Duration
}

// New returns a network without hosts. The seed chooses the latencies.
func New(seed uint64) *Net {
	return &Net{rng: rand.New(rand.NewPCG(seed, 0)), hosts: map[string]*Host{}, paths: map[[2]*Host]*path{}, conns: map[*conn]struct{}{}}
}

// Host returns the host with a name. The first call creates it.
func (n *Net) Host(name string) *Host {
	n.mu.Lock()
	defer n.mu.Unlock()
	if h := n.hosts[name]; h != nil {
		return h
	}
	ip := netip.AddrFrom4([4]byte{192, 0, 2, byte(len(n.hosts)/2 + 1)})
	h := &Host{net: n, name: name, ip: ip, listeners: map[uint16]*listener{}}
	n.hosts[name] = h
	n.hosts[ip.String()] = h
	return h
}

// Cut holds back all that one host sends to another, until end is called. Cuts may overlap.
func (n *Net) Cut(from, to *Host) (end func()) {
	n.change(func() { n.path(from, to).cuts++ })
	return func() {
		n.change(func() {
			n.path(from, to).cuts--
			for c := range n.conns {
				if c.path == n.path(from, to) && len(c.in) > 0 {
					c.in[0].at = time.Now().Add(n.upTo(retransmission))
				}
			}
		})
	}
}

// Delay adds up to d to the latency of all that one host sends to another, until end is called.
func (n *Net) Delay(from, to *Host, d time.Duration) (end func()) {
	n.change(func() { n.path(from, to).delay += d })
	return func() { n.change(func() { n.path(from, to).delay -= d }) }
}

// Reset breaks the connections between two hosts. The bytes on their way are lost.
func (n *Net) Reset(a, b *Host) {
	n.change(func() {
		for c := range n.conns {
			if c.path == n.path(a, b) || c.path == n.path(b, a) {
				c.in = []segment{{at: time.Now(), end: errReset}}
			}
		}
	})
}

const (
	minLatency, latencySpread = 100 * time.Microsecond, 900 * time.Microsecond
	// retransmission is the longest time until lost bytes are sent again.
	retransmission = 400 * time.Millisecond
	// keepAlive is how long an idle connection takes to notice that the other host has vanished.
	keepAlive = 2 * time.Minute
)

func (n *Net) path(from, to *Host) *path {
	key := [2]*Host{from, to}
	if n.paths[key] == nil {
		n.paths[key] = new(path)
	}
	return n.paths[key]
}

func (n *Net) latency(p *path) time.Duration {
	return minLatency + n.upTo(latencySpread) + p.delay/2 + n.upTo(p.delay/2)
}

func (n *Net) upTo(d time.Duration) time.Duration { return time.Duration(n.rng.Int64N(int64(d) + 1)) }

// change runs f with the lock held, and lets all readers see the result.
func (n *Net) change(f func()) {
	n.mu.Lock()
	defer n.mu.Unlock()
	f()
	for c := range n.conns {
		c.schedule()
	}
}

package simnet

import (
	"net/netip"
	"time"
)

// Host is a machine with one name and one address. Its loopback addresses lead to itself.
type Host struct {
	net  *Net
	name string
	ip   netip.Addr

	off       bool
	dns       DNS
	listeners map[uint16]*listener
	ports     int // how many it has chosen
}

// DNS says how a host's look-ups go wrong. With the zero value they are right, and take no time.
type DNS struct {
	Delay time.Duration
	Fails bool
	// Stale maps a name to the host whose address it gets instead of its own.
	Stale map[string]*Host
}

// IP returns the host's address.
func (h *Host) IP() netip.Addr { return h.ip }

// SetDNS applies to the host's later look-ups.
func (h *Host) SetDNS(d DNS) { h.net.change(func() { h.dns = d }) }

// Start returns a new process. It turns the power on.
func (h *Host) Start() *Process {
	h.net.change(func() {
		h.off = false
		for c := range h.net.conns {
			if c.peer.process.host == h && c.unacknowledged {
				c.resetIn(h.net.upTo(retransmission))
			}
		}
	})
	return &Process{host: h}
}

func (h *Host) freePort() uint16 {
	const first, count = 32768, 28000
	for {
		h.ports++
		if port := uint16(first + h.ports%count); h.listeners[port] == nil {
			return port
		}
	}
}

// Process is one run of a program on a host.
type Process struct {
	host   *Host
	dead   bool
	pauses int
}

// Kill closes the process's sockets. Its goroutines live on, but reach nobody.
func (p *Process) Kill() { p.host.net.change(p.kill) }

// CutPower is like Kill, but the host falls silent until its next Start.
func (p *Process) CutPower() {
	p.host.net.change(func() {
		p.host.off = true
		p.kill()
	})
}

func (p *Process) kill() {
	p.dead = true
	for _, l := range p.host.listeners {
		if l.process == p {
			l.close()
		}
	}
	for c := range p.host.net.conns {
		if c.process != p {
			continue
		}
		if p.pauses > 0 {
			c.peer.in = nil // a paused process has sent none of it
		}
		c.close()
	}
}

// Pause keeps the process from reading and sending, until end is called. Its host still accepts connections.
func (p *Process) Pause() (end func()) {
	p.host.net.change(func() { p.pauses++ })
	return func() { p.host.net.change(func() { p.pauses-- }) }
}

func (p *Process) isPaused() bool { return p.pauses > 0 && !p.dead }

package simnet

import (
	"context"
	"net"
	"net/netip"
	"syscall"
)

// Listen implements machine.Network. A port is open on all addresses of its host.
func (p *Process) Listen(ctx context.Context, _ *net.ListenConfig, network, address string) (net.Listener, error) {
	if network == "unix" { // it gets a port that nobody knows
		network, address = "tcp", ":0"
	}
	at, err := p.parse(ctx, network, address)
	h := p.host
	h.net.mu.Lock()
	defer h.net.mu.Unlock()
	switch {
	case err != nil:
	case p.dead:
		err = syscall.ENETDOWN
	case at.Port() == 0:
		at = netip.AddrPortFrom(at.Addr(), h.freePort())
	case h.listeners[at.Port()] != nil:
		err = syscall.EADDRINUSE
	}
	if err != nil {
		return nil, &net.OpError{Op: "listen", Net: network, Err: err}
	}
	l := &listener{process: p, at: at, backlog: make(chan *conn, 4096)}
	h.listeners[at.Port()] = l
	return l, nil
}

type listener struct {
	process *Process
	at      netip.AddrPort
	backlog chan *conn // closed with the listener
}

func (l *listener) Addr() net.Addr { return net.TCPAddrFromAddrPort(l.at) }

func (l *listener) Accept() (net.Conn, error) {
	if c, ok := <-l.backlog; ok {
		return c, nil
	}
	return nil, &net.OpError{Op: "accept", Net: "tcp", Addr: l.Addr(), Err: net.ErrClosed}
}

func (l *listener) Close() error {
	l.process.host.net.change(l.close)
	return nil
}

func (l *listener) close() {
	listeners := l.process.host.listeners
	if listeners[l.at.Port()] != l {
		return
	}
	delete(listeners, l.at.Port())
	close(l.backlog)
	for c := range l.backlog {
		c.close()
	}
}

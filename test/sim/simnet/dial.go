package simnet

import (
	"cmp"
	"context"
	"net"
	"net/netip"
	"strconv"
	"syscall"
	"time"

	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/internal/base/wait"
)

var (
	_ machine.Network = (*Process)(nil)

	loopback = netip.MustParseAddr("127.0.0.1")
)

// LookupHost implements machine.Network.
func (p *Process) LookupHost(ctx context.Context, name string) ([]string, error) {
	ip, err := p.resolve(ctx, name)
	if err != nil {
		return nil, err
	}
	return []string{ip.String()}, nil
}

// LookupAddr implements machine.Network.
func (p *Process) LookupAddr(ctx context.Context, address string) ([]string, error) {
	h, err := p.lookUp(ctx, address)
	if err != nil {
		return nil, err
	}
	return []string{h.name + "."}, nil
}

func (p *Process) resolve(ctx context.Context, name string) (netip.Addr, error) {
	if name == "localhost" || name == "" {
		return loopback, nil
	}
	if ip, err := netip.ParseAddr(name); err == nil {
		return ip, nil
	}
	h, err := p.lookUp(ctx, name)
	if err != nil {
		return netip.Addr{}, err
	}
	return h.ip, nil
}

func (p *Process) lookUp(ctx context.Context, name string) (*Host, error) {
	n := p.host.net
	n.mu.Lock()
	dns := p.host.dns
	found := cmp.Or(dns.Stale[name], n.hosts[name])
	n.mu.Unlock()
	if dns.Delay > 0 && !wait.Sleep(ctx, dns.Delay) {
		return nil, &net.DNSError{Name: name, Err: "i/o timeout", IsTimeout: true, UnwrapErr: ctx.Err()}
	}
	if dns.Fails || found == nil {
		return nil, &net.DNSError{Name: name, Err: "no such host", IsNotFound: true}
	}
	return found, nil
}

func (p *Process) parse(ctx context.Context, network, address string) (netip.AddrPort, error) {
	if network != "tcp" {
		return netip.AddrPort{}, net.UnknownNetworkError(network)
	}
	name, digits, err := net.SplitHostPort(address)
	if err != nil {
		return netip.AddrPort{}, err
	}
	port, err := strconv.ParseUint(digits, 10, 16)
	if err != nil {
		return netip.AddrPort{}, err
	}
	ip, err := p.resolve(ctx, name)
	return netip.AddrPortFrom(ip, uint16(port)), err
}

// Connect opens a TCP connection. It fits grpc.WithContextDialer.
func (p *Process) Connect(ctx context.Context, address string) (net.Conn, error) {
	return p.Dial(ctx, new(net.Dialer), "tcp", address)
}

// Dial implements machine.Network. It uses only the dialer's timeout, which includes the look-up.
func (p *Process) Dial(ctx context.Context, dialer *net.Dialer, network, address string) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, cmp.Or(dialer.Timeout, keepAlive))
	defer cancel()
	to, err := p.parse(ctx, network, address)
	if err != nil {
		return nil, &net.OpError{Op: "dial", Net: network, Err: err}
	}
	// Linux repeats an unanswered SYN after a second, and then doubles the pause.
	for pause := 2 * minLatency; err == nil && wait.Sleep(ctx, pause); pause = max(time.Second, 2*pause) {
		var c *conn
		if c, err = p.syn(to); c != nil {
			return c, nil
		}
	}
	return nil, &net.OpError{Op: "dial", Net: network, Addr: net.TCPAddrFromAddrPort(to), Err: cmp.Or(err, ctx.Err())}
}

// syn tries once to connect. Both results are nil if no answer comes.
func (p *Process) syn(to netip.AddrPort) (*conn, error) {
	n := p.host.net
	n.mu.Lock()
	defer n.mu.Unlock()
	source, target := p.host.ip, n.hosts[to.Addr().String()]
	if to.Addr().IsLoopback() || to.Addr().IsUnspecified() {
		source, target = loopback, p.host
	}
	if p.dead || target == nil {
		return nil, syscall.ENETUNREACH
	}
	there, back := n.path(p.host, target), n.path(target, p.host)
	if p.isPaused() || target.off || there.cuts+back.cuts > 0 {
		return nil, nil
	}
	l := target.listeners[to.Port()]
	if l == nil || len(l.backlog) == cap(l.backlog) {
		return nil, syscall.ECONNREFUSED
	}
	client, server := newConn(p, netip.AddrPortFrom(source, p.host.freePort()), back), newConn(l.process, to, there)
	client.peer, server.peer = server, client
	l.backlog <- server
	return client, nil
}

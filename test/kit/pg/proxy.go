package pg

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/url"
	"sync"
	"syscall"
	"time"

	"github.com/keelson-io/keelson/test/kit/ports"
)

// Target is the destination of a Proxy: a Server, a Bouncer, or another Proxy.
type Target interface {
	// Address returns the host and port to connect to.
	Address() string
	// URL returns the client URL of a database.
	URL(database string) string
}

// Moment selects the point in a request at which CutAt cuts the connection.
type Moment int

const (
	// BeforeRequest cuts before the server receives the request, so the request is not executed.
	BeforeRequest Moment = iota + 1
	// BeforeAnswer cuts after the server has executed the request, and before the client receives the answer.
	BeforeAnswer
)

// Proxy forwards connections to a server and injects faults. It parses the Postgres protocol and declines TLS.
// Faults last until Heal. All methods are safe for concurrent use.
type Proxy struct {
	port int

	mu             sync.Mutex
	target         Target
	listener       *net.TCPListener // nil while connections are refused
	conns          map[*proxied]struct{}
	gate           chan struct{} // forwarding waits until this is closed; BlackHole replaces it with an open channel
	delay          time.Duration
	trigger        *trigger // the pending cut, or nil
	brokenOverlaps int

	work sync.WaitGroup // the goroutines that accept and forward
}

// trigger is a cut that CutAt has scheduled.
type trigger struct {
	pattern []byte
	when    Moment
	fired   chan struct{}
}

// StartProxy starts a proxy in front of a server.
func StartProxy(target Target) (*Proxy, error) {
	p := &Proxy{target: target, conns: map[*proxied]struct{}{}, gate: make(chan struct{})}
	close(p.gate)
	var err error
	if p.port, err = ports.Free(); err == nil {
		err = p.listen()
	}
	if err != nil {
		return nil, fmt.Errorf("pg: proxy: %w", err)
	}
	return p, nil
}

// Address returns the host and port that the proxy listens on.
func (p *Proxy) Address() string { return ports.At(p.port) }

// URL returns the target's URL, with the host and port replaced by those of the proxy.
func (p *Proxy) URL(database string) string {
	p.mu.Lock()
	defer p.mu.Unlock()
	u, err := url.Parse(p.target.URL(database))
	if err != nil {
		panic(fmt.Sprintf("a URL made by this package: %v", err))
	}
	u.Host = p.Address()
	return u.String()
}

// Redirect sends new connections to another server, as a failover does. Existing connections stay open.
func (p *Proxy) Redirect(target Target) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.target = target
}

// Refuse refuses new connections. Existing connections stay open.
func (p *Proxy) Refuse() {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.listener != nil {
		stopListening(p.listener)
		p.listener = nil
	}
}

// stopListening closes a listener at once. Close alone is not enough: a process that another test has just forked holds a copy of the
// socket until it calls exec. The port would still accept connections, and a new listener could not have it. Shutdown ends all copies.
func stopListening(l *net.TCPListener) {
	// The errors only say that the listener is closed already.
	if raw, err := l.SyscallConn(); err == nil {
		_ = raw.Control(func(fd uintptr) { _ = syscall.Shutdown(int(fd), syscall.SHUT_RD) })
	}
	_ = l.Close()
}

// Cut closes all connections with a TCP reset, on both the client side and the server side.
func (p *Proxy) Cut() {
	p.mu.Lock()
	defer p.mu.Unlock()
	for c := range p.conns {
		c.cut()
	}
}

// BlackHole holds back all data in both directions. Connections stay open, and new ones are accepted.
// Heal delivers the held data on the connections that are still open.
func (p *Proxy) BlackHole() {
	p.mu.Lock()
	defer p.mu.Unlock()
	select {
	case <-p.gate:
		p.gate = make(chan struct{})
	default:
	}
}

// Delay adds the latency d in each direction. It does not limit throughput.
func (p *Proxy) Delay(d time.Duration) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.delay = d
}

// CutAt schedules a cut of one connection. The proxy cuts the first connection that executes a matching statement. A statement matches
// if its text or arguments contain the pattern. The match ignores case, and also covers statements that were prepared earlier.
// The returned channel is closed after the cut. Only one cut can be pending: a second call replaces the first.
//
// With BeforeAnswer, the proxy drops the server's output and cuts when the answer is complete. So in the extended protocol, the
// client must end its request with Sync. A client that sends Flush instead, and waits for a partial answer, blocks forever.
func (p *Proxy) CutAt(pattern string, when Moment) <-chan struct{} {
	fired := make(chan struct{})
	p.mu.Lock()
	defer p.mu.Unlock()
	p.trigger = &trigger{pattern: []byte(pattern), when: when, fired: fired}
	return fired
}

// Overlaps counts the connections with several unanswered requests: those that are open, and those that have ended in this state.
func (p *Proxy) Overlaps() (open, broken int) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for c := range p.conns {
		if c.overlaps() {
			open++
		}
	}
	return open, p.brokenOverlaps
}

// Heal removes all faults and accepts connections again. Connections that were cut stay closed.
func (p *Proxy) Heal() error {
	p.mu.Lock()
	p.delay, p.trigger = 0, nil
	select {
	case <-p.gate:
	default:
		close(p.gate)
	}
	p.mu.Unlock()
	if err := p.listen(); err != nil {
		return fmt.Errorf("pg: proxy: %w", err)
	}
	return nil
}

// Close ends the proxy and all connections.
func (p *Proxy) Close() error {
	p.Refuse()
	p.Cut()
	p.work.Wait()
	return nil
}

// listen opens the listener, unless it is open already.
func (p *Proxy) listen() error {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.listener != nil {
		return nil
	}
	l, err := net.Listen("tcp", p.Address())
	if err != nil {
		return err
	}
	p.listener = l.(*net.TCPListener)
	p.work.Go(func() { p.accept(l) })
	return nil
}

// accept serves connections until the listener is closed. If Refuse is called while a connection is being accepted, that connection is cut.
func (p *Proxy) accept(l net.Listener) {
	for {
		client, err := l.Accept()
		if errors.Is(err, net.ErrClosed) {
			return
		}
		if err != nil {
			time.Sleep(10 * time.Millisecond) // the usual cause is a lack of file descriptors, so retry later
			continue
		}
		c := newProxied(p, client)
		p.mu.Lock()
		if p.listener != l {
			c.cut()
			p.mu.Unlock()
			return
		}
		p.conns[c] = struct{}{}
		p.work.Go(c.serve)
		p.mu.Unlock()
	}
}

// dial connects to the target. If BlackHole is in effect, dial first waits for Heal.
func (p *Proxy) dial(ctx context.Context) (net.Conn, error) {
	if err := p.awaitGate(ctx); err != nil {
		return nil, err
	}
	p.mu.Lock()
	to := p.target.Address()
	p.mu.Unlock()
	return (&net.Dialer{}).DialContext(ctx, "tcp", to)
}

// awaitGate blocks while BlackHole is in effect.
func (p *Proxy) awaitGate(ctx context.Context) error {
	p.mu.Lock()
	gate := p.gate
	p.mu.Unlock()
	select {
	case <-gate:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// due returns the time at which to forward a message that arrives now.
func (p *Proxy) due() time.Time {
	p.mu.Lock()
	defer p.mu.Unlock()
	return time.Now().Add(p.delay)
}

// claimTrigger removes and returns the pending trigger if it matches. The removal ensures that only one connection is cut.
func (p *Proxy) claimTrigger(matches func(*trigger) bool) *trigger {
	p.mu.Lock()
	defer p.mu.Unlock()
	t := p.trigger
	if t == nil || !matches(t) {
		return nil
	}
	p.trigger = nil
	return t
}

func (p *Proxy) removeConn(c *proxied) {
	p.mu.Lock()
	defer p.mu.Unlock()
	delete(p.conns, c)
	if c.overlaps() {
		p.brokenOverlaps++
	}
}

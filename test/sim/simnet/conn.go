package simnet

import (
	"bytes"
	"io"
	"net"
	"net/netip"
	"os"
	"syscall"
	"time"
)

var errReset = &net.OpError{Op: "read", Net: "tcp", Err: syscall.ECONNRESET}

// segment is the bytes of one write, or the end of a connection.
type segment struct {
	at   time.Time // when it arrives, unless an earlier one is later
	data []byte
	end  error
}

// conn is one end of a connection.
type conn struct {
	net     *Net
	process *Process
	peer    *conn
	local   netip.AddrPort
	path    *path       // from the peer to this end
	wake    *time.Timer // fires when a Read can go on
	// wakeNow ends the wait of a Read at once. A timer cannot: it does not fire while any goroutine of the bubble waits for a mutex.
	wakeNow chan struct{}

	in       []segment
	deadline time.Time
	readers  int // how many wait
	closed   bool
	// vanished is set if this end has lost its power. unacknowledged is set if this end has written to such a peer.
	vanished, unacknowledged bool
}

func newConn(p *Process, local netip.AddrPort, in *path) *conn {
	c := &conn{net: p.host.net, process: p, local: local, path: in, wake: time.NewTimer(0), wakeNow: make(chan struct{}, 1)}
	c.net.conns[c] = struct{}{}
	return c
}

func (c *conn) Read(p []byte) (int, error) {
	c.net.mu.Lock()
	defer c.net.mu.Unlock()
	defer c.schedule() // for another reader
	for {
		now := time.Now()
		switch {
		case c.closed:
			return 0, &net.OpError{Op: "read", Net: "tcp", Err: net.ErrClosed}
		case c.process.isPaused():
		case !c.deadline.IsZero() && !now.Before(c.deadline):
			return 0, &net.OpError{Op: "read", Net: "tcp", Source: c.LocalAddr(), Addr: c.RemoteAddr(), Err: os.ErrDeadlineExceeded}
		case c.expects() && !now.Before(c.in[0].at):
			return c.take(p, now)
		}
		c.readers++
		c.schedule()
		c.net.mu.Unlock()
		select {
		case <-c.wake.C:
		case <-c.wakeNow:
		}
		c.net.mu.Lock()
		c.readers--
	}
}

// expects reports whether a segment is on its way, and nothing holds it back.
func (c *conn) expects() bool { return len(c.in) > 0 && c.path.cuts == 0 && !c.peer.process.isPaused() }

func (c *conn) take(p []byte, now time.Time) (n int, err error) {
	if err := c.in[0].end; err != nil {
		return 0, err
	}
	for n < len(p) && len(c.in) > 0 && c.in[0].end == nil && !now.Before(c.in[0].at) {
		s := &c.in[0]
		copied := copy(p[n:], s.data)
		n += copied
		if s.data = s.data[copied:]; len(s.data) == 0 {
			c.in = c.in[1:]
		}
	}
	return n, nil
}

// schedule sets the timer of a waiting reader.
func (c *conn) schedule() {
	switch {
	case c.readers == 0:
	case c.closed:
		c.wakeIn(0)
	case c.process.isPaused():
		c.wake.Stop()
	case c.expects() && (c.deadline.IsZero() || c.in[0].at.Before(c.deadline)):
		c.wakeIn(time.Until(c.in[0].at))
	case !c.deadline.IsZero():
		c.wakeIn(time.Until(c.deadline))
	}
}

func (c *conn) wakeIn(d time.Duration) {
	if d > 0 {
		c.wake.Reset(d)
		return
	}
	select {
	case c.wakeNow <- struct{}{}:
	default:
	}
}

func (c *conn) Write(p []byte) (int, error) {
	c.net.mu.Lock()
	defer c.net.mu.Unlock()
	switch {
	case c.closed:
		return 0, &net.OpError{Op: "write", Net: "tcp", Err: net.ErrClosed}
	case c.peer.vanished && c.peer.process.host.off:
		c.unacknowledged = true
	case c.peer.vanished:
		c.resetIn(c.net.latency(c.path))
	case len(p) > 0:
		c.peer.receive(segment{data: bytes.Clone(p)})
	}
	return len(p), nil
}

func (c *conn) receive(s segment) {
	if c.closed {
		return
	}
	s.at = time.Now().Add(c.net.latency(c.path))
	if c.in = append(c.in, s); len(c.in) == 1 {
		c.schedule()
	}
}

// resetIn drops what this end has not read, and breaks it after d at the latest.
func (c *conn) resetIn(d time.Duration) {
	if at := time.Now().Add(d); len(c.in) == 0 || c.in[0].end == nil || at.Before(c.in[0].at) {
		c.in = []segment{{at: at, end: errReset}}
		c.schedule()
	}
}

func (c *conn) Close() error {
	c.net.mu.Lock()
	defer c.net.mu.Unlock()
	c.close()
	return nil
}

func (c *conn) close() {
	if c.closed {
		return
	}
	c.closed = true
	c.vanished = c.process.host.off
	delete(c.net.conns, c)
	c.schedule()
	if c.vanished {
		c.peer.resetIn(keepAlive)
	} else {
		c.peer.receive(segment{end: io.EOF})
	}
}

func (c *conn) LocalAddr() net.Addr              { return net.TCPAddrFromAddrPort(c.local) }
func (c *conn) RemoteAddr() net.Addr             { return net.TCPAddrFromAddrPort(c.peer.local) }
func (c *conn) SetDeadline(t time.Time) error    { return c.SetReadDeadline(t) }
func (c *conn) SetWriteDeadline(time.Time) error { return nil }

func (c *conn) SetReadDeadline(t time.Time) error {
	c.net.mu.Lock()
	defer c.net.mu.Unlock()
	c.deadline = t
	c.schedule()
	return nil
}

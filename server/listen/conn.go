package listen

import (
	"bytes"
	"context"
	"crypto/tls"
	"errors"
	"net"
	"sync"

	"golang.org/x/net/http2"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/keelson-io/keelson/server/budget"
	"github.com/keelson-io/keelson/server/listen/internal/h2"
)

// conn is a connection that replays the bytes that were read to detect its protocol.
type conn struct {
	net.Conn                      // the TLS connection if there is TLS
	state    *tls.ConnectionState // nil without TLS
	replay   []byte               // bytes from protocol detection; Read returns them first
	closed   sync.Once
	release  func()
	// life ends when a Route hangs up, or the connection is closed. It is nil without a Route.
	life  context.Context
	meter *budget.Meter // nil without ServerOptions.Share
}

func (c *conn) Read(p []byte) (int, error) {
	n, err := c.read(p)
	if c.meter != nil && n > 0 {
		c.meter.Received(p[:n])
	}
	return n, err
}

func (c *conn) Write(p []byte) (int, error) {
	if c.meter != nil {
		c.meter.Sending(p)
	}
	return c.Conn.Write(p)
}

func (c *conn) read(p []byte) (int, error) {
	if len(c.replay) > 0 {
		n := copy(p, c.replay)
		if c.replay = c.replay[n:]; len(c.replay) == 0 {
			c.replay = nil
		}
		return n, nil
	}
	return c.Conn.Read(p)
}

// TLS returns the state of the connection's TLS, nil if it has none. An h2.Shared has the same method.
func (c *conn) TLS() *tls.ConnectionState { return c.state }

func (c *conn) Close() error {
	err := net.ErrClosed
	c.closed.Do(func() {
		err = c.Conn.Close()
		if c.release(); c.meter != nil {
			c.meter.Close()
		}
	})
	return err
}

// CloseWrite ends the sending side only. It lets a client read a refusal while that client is still sending.
func (c *conn) CloseWrite() error {
	if half, ok := c.Conn.(interface{ CloseWrite() error }); ok {
		return half.CloseWrite()
	}
	return errors.ErrUnsupported
}

// fill reads one more chunk from the connection, and appends it to c.replay.
func (c *conn) fill() error {
	buf := make([]byte, sniffChunk)
	n, err := c.Conn.Read(buf)
	if n == 0 {
		return err
	}
	c.replay = append(c.replay, buf[:n]...)
	return nil
}

const sniffChunk = 512

// queue is a net.Listener of connections that were accepted elsewhere.
type queue struct {
	addr  net.Addr
	conns chan net.Conn
	done  chan struct{}
	once  sync.Once
}

func newQueue(addr net.Addr) *queue {
	return &queue{addr: addr, conns: make(chan net.Conn), done: make(chan struct{})}
}

func (q *queue) Accept() (net.Conn, error) {
	select {
	case c := <-q.conns:
		return c, nil
	case <-q.done:
		return nil, net.ErrClosed
	}
}

// offer passes c to Accept, or fails if the queue is closed or ctx ends.
func (q *queue) offer(ctx context.Context, c net.Conn) error {
	select {
	case q.conns <- c:
		return nil
	case <-q.done:
		return net.ErrClosed
	case <-ctx.Done():
		return ctx.Err()
	}
}

func (q *queue) Close() error {
	q.once.Do(func() { close(q.done) })
	return nil
}

func (q *queue) Addr() net.Addr { return q.addr }

// Credentials returns the value for grpc.Creds. This package does the TLS handshake itself.
// The credentials only pass the TLS state to gRPC, as a credentials.TLSInfo in the peer's AuthInfo.
func Credentials() credentials.TransportCredentials { return passthrough{} }

type passthrough struct{}

var errServerOnly = errors.New("these credentials are a server's")

func (passthrough) ServerHandshake(raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	if c, ok := raw.(interface{ TLS() *tls.ConnectionState }); ok && c.TLS() != nil {
		return raw, credentials.TLSInfo{
			State:          *c.TLS(),
			CommonAuthInfo: credentials.CommonAuthInfo{SecurityLevel: credentials.PrivacyAndIntegrity},
		}, nil
	}
	return insecure.NewCredentials().ServerHandshake(raw)
}

func (passthrough) ClientHandshake(context.Context, string, net.Conn) (net.Conn, credentials.AuthInfo, error) {
	return nil, nil, errServerOnly
}

func (passthrough) Info() credentials.ProtocolInfo {
	return credentials.ProtocolInfo{SecurityProtocol: "tls"}
}

func (p passthrough) Clone() credentials.TransportCredentials { return p }

func (passthrough) OverrideServerName(string) error { return errServerOnly }

// traffic is the protocol of a connection.
type traffic int

const (
	trafficHTTP1 traffic = iota
	trafficHTTP2
)

// sniff detects the protocol of a connection. The bytes that sniff reads are replayed later.
func sniff(c *conn) (traffic, error) {
	if found, err := hasPreface(c); err != nil || !found {
		return trafficHTTP1, err
	}
	return trafficHTTP2, h2.Greet(c.Conn, &recorder{conn: c, at: len(http2.ClientPreface)})
}

// hasPreface reports whether the connection starts with the HTTP/2 preface.
func hasPreface(c *conn) (bool, error) {
	preface := []byte(http2.ClientPreface)
	for len(c.replay) < len(preface) && bytes.HasPrefix(preface, c.replay) {
		if err := c.fill(); err != nil {
			return false, err
		}
	}
	return bytes.HasPrefix(c.replay, preface), nil
}

// recorder reads a connection's replay buffer without consuming it. The recorder extends the buffer as needed.
type recorder struct {
	conn *conn
	at   int
}

func (r *recorder) Read(p []byte) (int, error) {
	if r.at == len(r.conn.replay) {
		if err := r.conn.fill(); err != nil {
			return 0, err
		}
	}
	n := copy(p, r.conn.replay[r.at:])
	r.at += n
	return n, nil
}

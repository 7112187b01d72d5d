package peer

import (
	"context"
	"net"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/credentials"
	grpcpeer "google.golang.org/grpc/peer"

	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/server/peer/peerpb"
)

// Counter records metrics of the traffic with one member. A Counter's methods are called concurrently, and must not block.
type Counter interface {
	// Sent and Received are called for each write and read on a connection.
	Sent(bytes int)
	Received(bytes int)
	// SendFailed counts dropped outgoing Raft messages. ReceiveFailed counts a rejected incoming one.
	SendFailed(messages int)
	ReceiveFailed()
	// Disconnected is called when the "calls" connection breaks (see Network.Conn).
	Disconnected()
	// RoundTrip records the duration of a probe.
	RoundTrip(took time.Duration)
}

// countedConn counts the bytes of a connection. It passes the counts to a Counter once the member at the other end is identified.
type countedConn struct {
	net.Conn
	of             atomic.Pointer[Counter]
	received, sent atomic.Int64 // not reported yet
}

func (c *countedConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	c.received.Add(int64(n))
	if of := c.of.Load(); of != nil {
		(*of).Received(int(c.received.Swap(0)))
	}
	return n, err
}

func (c *countedConn) Write(p []byte) (int, error) {
	n, err := c.Conn.Write(p)
	c.sent.Add(int64(n))
	if of := c.of.Load(); of != nil {
		(*of).Sent(int(c.sent.Swap(0)))
	}
	return n, err
}

func counted(conn net.Conn, of Counter) net.Conn {
	if of == nil {
		return conn
	}
	c := &countedConn{Conn: conn}
	c.of.Store(&of)
	return c
}

// Credentials wraps a server's credentials to count each connection's bytes. A Guard assigns the counts to the calling member.
func Credentials(c credentials.TransportCredentials) credentials.TransportCredentials {
	return counting{c}
}

type counting struct {
	credentials.TransportCredentials
}

func (c counting) ServerHandshake(raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	conn, auth, err := c.TransportCredentials.ServerHandshake(raw)
	if err != nil {
		return conn, auth, err
	}
	counted := &countedConn{Conn: conn}
	return counted, countedAuth{auth, counted}, nil
}

func (c counting) Clone() credentials.TransportCredentials {
	return counting{c.TransportCredentials.Clone()}
}

// countedAuth carries the countedConn in gRPC's AuthInfo, so that a handler can find the connection of its call.
type countedAuth struct {
	credentials.AuthInfo
	conn *countedConn
}

// Unwrap returns the result of the handshake, which has the caller's certificate.
func (a countedAuth) Unwrap() credentials.AuthInfo { return a.AuthInfo }

// count assigns the traffic of the call's connection to the Counter of the calling member.
func (g *Guard) count(ctx context.Context, from uint64) {
	p, ok := grpcpeer.FromContext(ctx)
	if !ok || g.o.Count == nil {
		return
	}
	if a, ok := p.AuthInfo.(countedAuth); ok && a.conn.of.Load() == nil {
		of := g.o.Count(from)
		a.conn.of.Store(&of)
	}
}

// receiveFailed records in the calling member's Counter that a message from that member was rejected.
func receiveFailed(ctx context.Context) {
	if p, ok := grpcpeer.FromContext(ctx); ok {
		if a, ok := p.AuthInfo.(countedAuth); ok {
			if of := a.conn.of.Load(); of != nil {
				(*of).ReceiveFailed()
			}
		}
	}
}

// probeTime is the pause between two probes, as in etcd. probeTimeout limits one probe.
const (
	probeTime    = 4 * time.Second
	probeTimeout = 10 * time.Second
)

// probe measures round trips on the control connection until ctx ends. It uses an empty Hashes request, which is cheap to answer.
func probe(ctx context.Context, conn *grpc.ClientConn, of Counter) {
	for {
		for state := conn.GetState(); state != connectivity.Ready; state = conn.GetState() {
			if !conn.WaitForStateChange(ctx, state) {
				return
			}
		}
		call, cancel := context.WithTimeout(ctx, probeTimeout)
		start := time.Now()
		_, err := peerpb.NewPeerClient(conn).Hashes(call, &peerpb.HashesRequest{})
		cancel()
		if err == nil {
			of.RoundTrip(time.Since(start))
		}
		if !wait.Sleep(ctx, probeTime) {
			return
		}
	}
}

package budget

import (
	"context"
	"net"
	"time"

	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
)

// Credentials wraps c, so that each connection of a gRPC server is a Client. It returns c if b is nil.
func (b *Budget) Credentials(c credentials.TransportCredentials) credentials.TransportCredentials {
	if b == nil {
		return c
	}
	return clientCredentials{c, b}
}

type clientCredentials struct {
	credentials.TransportCredentials
	budget *Budget
}

func (c clientCredentials) ServerHandshake(raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	inner, auth, err := c.TransportCredentials.ServerHandshake(raw)
	if err != nil {
		return inner, auth, err
	}
	// gRPC cannot reset one stream whose handler has returned, so the whole connection must go. The deadline ends a blocked write.
	cut := func() {
		_ = inner.SetDeadline(time.Now())
		inner.Close()
	}
	client := &Client{budget: c.budget, share: new(share), remote: inner.RemoteAddr().String(), weight: 1, cut: cut}
	return conn{inner, client}, auth, nil
}

func (c clientCredentials) Clone() credentials.TransportCredentials {
	return clientCredentials{c.TransportCredentials.Clone(), c.budget}
}

type conn struct {
	net.Conn
	client *Client
}

// address carries a Client from its connection to the contexts of its calls. A stats.Handler could do that too, but gRPC would
// then allocate several events for every call.
type address struct {
	net.Addr
	client *Client
}

func (c conn) LocalAddr() net.Addr { return address{c.Conn.LocalAddr(), c.client} }

func (c conn) Close() error {
	defer c.client.Close()
	return c.Conn.Close()
}

// ClientOf returns the receiver of a gRPC call's answer. That is the relay that the call names, or else its connection. ClientOf
// returns nil if the connection has not passed through b.Credentials.
func (b *Budget) ClientOf(ctx context.Context) *Client {
	if tokens := metadata.ValueFromIncomingContext(ctx, RelayKey); len(tokens) > 0 {
		b.mu.Lock()
		relay := b.relays[tokens[0]]
		b.mu.Unlock()
		if relay != nil {
			return relay
		}
	}
	if p, ok := peer.FromContext(ctx); ok {
		if a, ok := p.LocalAddr.(address); ok {
			return a.client
		}
	}
	return nil
}

package etcdclient

import (
	"bytes"
	"context"
	"errors"
	"io"
	"math"
	"net"
	"sync/atomic"

	"golang.org/x/net/http2"
	"google.golang.org/grpc/credentials"
)

// StreamLimit learns how many calls a server allows at once on one connection. gRPC makes further calls wait, and does not tell the number.
// The zero value is ready. It is safe for concurrent use.
type StreamLimit struct{ announced atomic.Uint32 }

// Get returns the limit of the newest connection that has had a response, or else 0.
func (l *StreamLimit) Get() uint32 { return l.announced.Load() }

// listeningCredentials shows each new connection to a StreamLimit.
type listeningCredentials struct {
	credentials.TransportCredentials
	limit *StreamLimit
}

func (c listeningCredentials) Clone() credentials.TransportCredentials {
	return listeningCredentials{c.TransportCredentials.Clone(), c.limit}
}

func (c listeningCredentials) ClientHandshake(ctx context.Context, authority string, raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	conn, info, err := c.TransportCredentials.ClientHandshake(ctx, authority, raw)
	if err != nil {
		return nil, nil, err
	}
	return &listeningConn{Conn: conn, limit: c.limit, streams: math.MaxUint32}, info, nil
}

// listeningConn reads the server's frames up to its first response. A server may send its settings in several frames, as Keelson does.
type listeningConn struct {
	net.Conn
	limit   *StreamLimit // nil after the first response
	streams uint32
	unread  []byte // less than a frame. gRPC closes the connection if a frame is too long
}

func (c *listeningConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	if c.limit != nil {
		c.listen(p[:n])
	}
	return n, err
}

func (c *listeningConn) listen(received []byte) {
	c.unread = append(c.unread, received...)
	for {
		rest := bytes.NewReader(c.unread)
		frame, err := http2.NewFramer(nil, rest).ReadFrame()
		if errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) {
			return
		}
		c.unread = c.unread[len(c.unread)-rest.Len():]
		switch frame := frame.(type) {
		case *http2.SettingsFrame:
			if streams, ok := frame.Value(http2.SettingMaxConcurrentStreams); ok {
				c.streams = streams
			}
		case *http2.HeadersFrame:
			c.limit.announced.Store(c.streams)
			c.limit, c.unread = nil, nil
			return
		}
	}
}

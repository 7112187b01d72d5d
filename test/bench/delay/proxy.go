package delay

import (
	"bytes"
	"context"
	"net"
	"sync"
	"time"
)

const (
	chunkSize = 128 << 10
	// maxChunks limits the reads that wait in one direction. At the limit the proxy stops reading. With a round trip of 40 ms, that
	// takes 200,000 reads a second, or a receiver that has stalled.
	maxChunks = 4096
)

// Proxy forwards TCP connections, and delays each direction by half of RoundTrip.
type Proxy struct {
	// Listener accepts the connections. Run closes it.
	Listener *net.TCPListener
	// Target is the host:port to which they are forwarded. If the target refuses a connection, the proxy closes the client's.
	Target string
	// RoundTrip is the sum of both delays.
	RoundTrip time.Duration
}

// Run serves until ctx ends or the listener fails. It closes all connections before it returns.
func (p Proxy) Run(ctx context.Context) error {
	var conns sync.WaitGroup
	defer conns.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	context.AfterFunc(ctx, func() { _ = p.Listener.Close() })
	for {
		client, err := p.Listener.AcceptTCP()
		if err != nil {
			if ctx.Err() != nil {
				return nil
			}
			return err
		}
		conns.Go(func() { p.serve(ctx, client) })
	}
}

func (p Proxy) serve(ctx context.Context, client *net.TCPConn) {
	defer client.Close()
	conn, err := new(net.Dialer).DialContext(ctx, "tcp", p.Target)
	if err != nil {
		return
	}
	target := conn.(*net.TCPConn)
	defer target.Close()
	stop := context.AfterFunc(ctx, func() {
		_ = client.Close()
		_ = target.Close()
	})
	defer stop()
	var directions sync.WaitGroup
	directions.Go(func() { p.forward(target, client) })
	directions.Go(func() { p.forward(client, target) })
	directions.Wait()
}

// chunk is the result of one read. The last chunk of a stream is empty.
type chunk struct {
	data []byte
	due  time.Time
}

// forward copies one direction until it ends.
func (p Proxy) forward(to, from *net.TCPConn) {
	queue := make(chan chunk, maxChunks)
	go func() {
		defer close(queue)
		buf := make([]byte, chunkSize)
		for {
			n, err := from.Read(buf)
			queue <- chunk{bytes.Clone(buf[:n]), time.Now().Add(p.RoundTrip / 2)}
			if err != nil {
				return
			}
		}
	}()
	if err := deliver(to, queue); err != nil {
		_ = from.Close()
		for range queue { // let the reader end
		}
	}
	_ = to.CloseWrite()
}

func deliver(to net.Conn, queue <-chan chunk) error {
	for c := range queue {
		if err := Until(c.due); err != nil {
			return err
		}
		if _, err := to.Write(c.data); err != nil {
			return err
		}
	}
	return nil
}

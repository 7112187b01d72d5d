// Package relay forwards connections for a test, and lets the test delay, hold and cut them. It knows no protocol above TCP.
// It works in a bubble too, unless Delay is set. A Relay guarantees:
//
//  1. No byte arrives earlier than Delay after it was sent. The same holds for the end of a stream.
//  2. The relay keeps reading while earlier bytes wait for Delay, so delays do not add up.
//  3. Without Delay the relay reads nothing while Before waits. So the sender stalls when the buffers of its connection are full.
//
// TCP's handshake and acknowledgements are not delayed. All methods are safe for concurrent use.
package relay

import (
	"bytes"
	"context"
	"errors"
	"io"
	"net"
	"sync"
	"testing"
	"time"

	"github.com/keelson-io/keelson/test/kit/delay"
)

const (
	pieceSize = 32 << 10
	// maxPieces limits the pieces that wait for Delay in one direction. At the limit the relay stops reading. With a delay of 20 ms, that
	// takes 200,000 reads a second, or a receiver that has stalled.
	maxPieces = 4096
)

// Dialer opens a connection to a relay's target.
type Dialer func(context.Context) (net.Conn, error)

// To returns a Dialer for a host and port on the real network.
func To(address string) Dialer {
	return func(ctx context.Context) (net.Conn, error) { return new(net.Dialer).DialContext(ctx, "tcp", address) }
}

// Relay forwards connections. Its fields must not change after its first use.
type Relay struct {
	// Dial is called for each connection. If it fails, the relay closes the client's connection.
	Dial Dialer
	// Delay is the latency in each direction.
	Delay time.Duration
	// Lossy drops the bytes that still wait for Delay when their sender ends the connection.
	Lossy bool
	// Before is called before the relay passes a piece on, if it is set. It may wait, until ctx ends with the connection.
	Before func(ctx context.Context, p Piece)

	mu   sync.Mutex
	cuts []context.CancelFunc // by the number of the connection
}

// Piece describes the result of one read.
type Piece struct {
	// Connection counts the relay's connections from 0.
	Connection int
	// Response is true if the piece comes from the target.
	Response bool
	// Offset is the number of bytes that the connection has passed on in this direction.
	Offset int
	// Size is 0 at the end of the stream.
	Size int
}

// Reaches reports whether this is the piece with which its direction has carried so many bytes.
func (p Piece) Reaches(bytes int) bool { return p.Offset < bytes && bytes <= p.Offset+p.Size }

// Start serves a listener until stop is called or the test ends.
func (r *Relay) Start(tb testing.TB, l net.Listener) (stop func()) {
	ctx, stop := context.WithCancel(context.Background())
	tb.Cleanup(stop)
	go r.Serve(ctx, l)
	return stop
}

// Serve forwards the connections of a listener. When ctx ends, it closes the listener and all connections. If only the listener is
// closed, the connections go on. Serve returns when all have ended.
func (r *Relay) Serve(ctx context.Context, l net.Listener) {
	defer context.AfterFunc(ctx, func() { _ = l.Close() })()
	var connections sync.WaitGroup
	for client, err := l.Accept(); err == nil; client, err = l.Accept() {
		connections.Go(func() { r.Pass(ctx, client) })
	}
	connections.Wait()
}

// Pass forwards one connection until both directions or ctx have ended, and closes it.
func (r *Relay) Pass(ctx context.Context, client net.Conn) {
	ctx, cut := context.WithCancel(ctx)
	defer cut()
	r.mu.Lock()
	number := len(r.cuts)
	r.cuts = append(r.cuts, cut)
	r.mu.Unlock()

	context.AfterFunc(ctx, func() { _ = client.Close() })
	target, err := r.Dial(ctx)
	if err != nil {
		return
	}
	context.AfterFunc(ctx, func() { _ = target.Close() })
	var directions sync.WaitGroup
	forward := func(to, from net.Conn, p Piece) {
		if r.forward(ctx, to, from, p) != nil {
			cut()
		}
	}
	directions.Go(func() { forward(target, client, Piece{Connection: number}) })
	directions.Go(func() { forward(client, target, Piece{Connection: number, Response: true}) })
	directions.Wait()
}

// Connections returns how many connections the relay has taken.
func (r *Relay) Connections() int {
	r.mu.Lock()
	defer r.mu.Unlock()
	return len(r.cuts)
}

// CutFirst closes the relay's first n connections.
func (r *Relay) CutFirst(n int) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, cut := range r.cuts[:n] {
		cut()
	}
}

// forward copies one direction. It returns nil if the other direction can go on.
func (r *Relay) forward(ctx context.Context, to, from net.Conn, p Piece) error {
	read := reader(from)
	if r.Delay > 0 {
		read = r.late(ctx, read)
	}
	for ; ; p.Offset += p.Size {
		data, ended := read()
		if p.Size = len(data); r.Before != nil {
			r.Before(ctx, p)
		}
		if err := ctx.Err(); err != nil {
			return err
		}
		if ended == nil {
			if _, err := to.Write(data); err != nil {
				return err
			}
		} else if half, ok := to.(interface{ CloseWrite() error }); ok && errors.Is(ended, io.EOF) {
			return half.CloseWrite()
		} else {
			return ended
		}
	}
}

// readFunc returns either data, which is valid until the next call, or an error.
type readFunc func() ([]byte, error)

func reader(from net.Conn) readFunc {
	buffer := make([]byte, pieceSize)
	return func() ([]byte, error) {
		n, err := io.ReadAtLeast(from, buffer, 1)
		return buffer[:n], err
	}
}

var errLost = errors.New("the sender has ended, and its last bytes are lost")

// late returns the results of read after Delay.
func (r *Relay) late(ctx context.Context, read readFunc) readFunc {
	type result struct {
		data []byte
		err  error
		due  time.Time
	}
	queue := make(chan result, maxPieces)
	ctx, lose := context.WithCancelCause(ctx)
	go func() {
		for {
			data, err := read()
			if err != nil && r.Lossy {
				lose(errLost)
			}
			select {
			case queue <- result{bytes.Clone(data), err, time.Now().Add(r.Delay)}:
			case <-ctx.Done():
			}
			if err != nil {
				return
			}
		}
	}()
	return func() ([]byte, error) {
		select {
		case next := <-queue:
			if err := errors.Join(delay.Until(next.due), context.Cause(ctx)); err != nil {
				return nil, err
			}
			return next.data, next.err
		case <-ctx.Done():
			return nil, context.Cause(ctx)
		}
	}
}

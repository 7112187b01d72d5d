package peer

import (
	"context"
	"errors"
	"io"
	"net"
	"sync"
	"testing"
	"time"

	"github.com/keelson-io/keelson/test/await"
	"github.com/keelson-io/keelson/test/bubble"
)

// relay is a TCP proxy. After a call of relay.blackhole, the existing connections stay open but pass no data.
type relay struct {
	listener net.Listener
	target   string
	dial     func(context.Context, string) (net.Conn, error)

	mu   sync.Mutex
	lost chan struct{} // closed by blackhole
}

func newRelay(t *testing.T, target string) *relay {
	t.Helper()
	l := bubble.Listen(t, "127.0.0.1:0")
	r := &relay{listener: l, target: target, dial: bubble.Dialer(t), lost: make(chan struct{})}
	ctx, cancel := context.WithCancel(context.Background())
	var running sync.WaitGroup
	running.Go(func() {
		for {
			conn, err := l.Accept()
			if err != nil {
				return
			}
			running.Go(func() { r.relay(ctx, conn) })
		}
	})
	t.Cleanup(func() { cancel(); l.Close(); running.Wait() })
	return r
}

func (r *relay) blackhole() {
	r.mu.Lock()
	defer r.mu.Unlock()
	close(r.lost)
	r.lost = make(chan struct{})
}

func (r *relay) relay(ctx context.Context, a net.Conn) {
	defer a.Close()
	r.mu.Lock()
	lost := r.lost
	r.mu.Unlock()
	b, err := r.dial(ctx, r.target)
	if err != nil {
		return
	}
	defer b.Close()
	var both sync.WaitGroup
	defer both.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	context.AfterFunc(ctx, func() { a.Close(); b.Close() })
	pass := func(to, from net.Conn) {
		buf := make([]byte, 32<<10)
		for {
			n, err := from.Read(buf)
			select {
			case <-lost:
				io.Copy(io.Discard, from)
				return
			default:
			}
			if _, werr := to.Write(buf[:n]); errors.Join(err, werr) != nil {
				cancel()
				return
			}
		}
	}
	both.Go(func() { pass(b, a) })
	pass(a, b)
	<-ctx.Done()
}

// Connections that die silently are closed and replaced.
func TestHalfOpen(t *testing.T) {
	t.Parallel()
	bubble.Test(t, func(t *testing.T) {
		m := start(t, memberOptions{})
		r := newRelay(t, m.url[len("http://"):])
		n, reports := network(t, nil, "http://"+r.listener.Addr().String())
		reach(t, n, m, 1)
		r.blackhole()
		began := time.Now()
		await.Value(t, "the loss to be noticed", reports.unreachable)
		reach(t, n, m, 2)
		t.Logf("reached again after %v", time.Since(began))
	})
}

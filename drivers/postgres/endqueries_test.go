package postgres

import (
	"bytes"
	"context"
	"net"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/pg"
)

// lateConn calls a function before it passes on any response.
type lateConn struct {
	net.Conn
	received func(response []byte)
}

func (c lateConn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	c.received(b[:n])
	return n, err
}

// Each ReadIndex sees the write before it, although older queries are still running. Their late results do not move the cache back.
func TestOverlappingReadIndex(t *testing.T) {
	t.Parallel()
	bouncer, err := pg.StartBouncer(t.Context(), sharedServer(t), pg.BouncerOptions{PoolSize: 1})
	assert.OK(t, err)
	defer bouncer.Close()
	for name, target := range map[string]pg.Target{"direct": sharedServer(t), "pgbouncer": bouncer} {
		t.Run(name, func(t *testing.T) {
			o := place(t)
			o.URL = target.URL("postgres")
			overlapQueries(t, o)
		})
	}
}

func overlapQueries(t *testing.T, o Options) {
	const queries = 3
	writer := open(t, o)
	var awaited atomic.Pointer[drivers.BatchID] // the first response with this ID is held back
	held := make(chan func(), queries)
	o.dial = func(ctx context.Context, network, address string) (net.Conn, error) {
		c, err := new(net.Dialer).DialContext(ctx, network, address)
		return lateConn{c, func(response []byte) {
			if id := awaited.Load(); id != nil && bytes.Contains(response, id[:]) && awaited.CompareAndSwap(id, nil) {
				released, release := context.WithCancel(t.Context())
				held <- release
				<-released.Done()
			}
		}}, err
	}
	l, err := Open(t.Context(), o) // without Run, which has queries of its own
	assert.OK(t, err)
	t.Cleanup(func() { assert.OK(t, l.Close()) })
	l.pace.Forget()
	l.pace.Trip(10 * time.Millisecond)

	var finish []func()
	var newest drivers.End
	for i := range byte(queries) {
		written := put(t, writer, 0xf0+i)
		newest = written
		awaited.Store(&written.Batch)
		var got drivers.Bounds
		done := make(chan error, 1)
		go func() {
			var err error
			got, err = l.ReadIndex(t.Context())
			done <- err
		}()
		release := await.Value(t, "a query that sees the write", held)
		finish = append(finish, func() {
			release()
			assert.OK(t, await.Value(t, "ReadIndex", done))
			assert.Equal(t, got.End, written)
		})
	}
	assert.Equal(t, l.Reading(), 0)
	for _, f := range slices.Backward(finish) {
		f()
		assert.Equal(t, l.cache.knownEnd(), newest)
	}
	awaitIdle(t, l)
}

// ReadIndex brings the entries of other servers along, even during an append or the wait for a turn. So Follow needs no connection.
func TestReadIndexCachesNewsDuringAppend(t *testing.T) {
	t.Parallel()
	o := place(t)
	other := open(t, o)
	l, err := Open(t.Context(), o) // without Run, no notification announces the entries
	assert.OK(t, err)
	defer l.Close()
	assert.OK(t, other.Append(t.Context(), drivers.End{}, batch(1)))
	l.appending <- struct{}{}
	defer func() { <-l.appending }()
	assert.Equal(t, l.cache.lacks(end(t, l)), false)
}

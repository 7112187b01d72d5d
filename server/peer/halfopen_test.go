package peer

import (
	"context"
	"sync/atomic"
	"testing"
	"time"

	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/bubble"
	"github.com/keelson-io/keelson/test/kit/relay"
)

// Connections that die silently are closed and replaced.
func TestHalfOpen(t *testing.T) {
	t.Parallel()
	bubble.Test(t, func(t *testing.T) {
		m := start(t, memberOptions{})
		var lost atomic.Int64 // so many connections stay open, but pass no data
		r := &relay.Relay{Dial: bubble.To(t, m.url[len("http://"):]), Before: func(ctx context.Context, p relay.Piece) {
			if p.Connection < int(lost.Load()) {
				<-ctx.Done()
			}
		}}
		l := bubble.Listen(t, "127.0.0.1:0")
		r.Start(t, l)
		n, reports := network(t, nil, "http://"+l.Addr().String())
		reach(t, n, m, 1)
		lost.Store(int64(r.Connections()))
		began := time.Now()
		await.Value(t, "the loss to be noticed", reports.unreachable)
		reach(t, n, m, 2)
		t.Logf("reached again after %v", time.Since(began))
	})
}

package quota

import (
	"context"
	"maps"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/base/wait"
)

const (
	// burst is how far a scope may be ahead of its rate (QR2).
	burst = time.Second
	// These constants bound the waiting requests (QR3). Each counts with its size and callOverhead.
	maxWait         = 2 * time.Second
	maxScopeWaiting = 8 << 20
	maxWaiting      = 64 << 20
	callOverhead    = 8 << 10
	// maxBuckets bounds the tracked scopes (QR4).
	maxBuckets = 1 << 15
)

// rates holds the buckets of the scopes that are ahead of their rates.
type rates struct {
	mu      sync.Mutex
	buckets map[scopeID]*bucket
	swept   time.Time
	waiting int64 // the bytes of all waiting requests
}

type bucket struct {
	// paid is the time at which the rate has paid for all admitted bytes.
	paid time.Time
	// waiting is the size of the requests that wait because of this scope.
	waiting int64
}

// turn is the decision about one request.
type turn struct {
	wait    time.Duration
	refused bool
	weight  int64 // of a request that waits
	// slowest is the scope that decides the wait, and queue is its bucket.
	slowest charged
	queue   *bucket
	// debts is the charge, if the request is admitted.
	debts Charge
}

// Wait returns when the request with this charge may go on. The callback returns the request's size in memory. It is called only
// if the request must wait. The error is a gRPC status: UNAVAILABLE, the code of a temporary failure, or that of the context's error.
func (g *Guard) Wait(ctx context.Context, c Charge, size func() int) error {
	c.chooseLanes()
	t := g.rates.take(c, size)
	if t.wait > 0 {
		g.delayed.Add(1)
		wait.Sleep(ctx, t.wait)
		g.rates.leave(t, ctx.Err())
		if err := ctx.Err(); err != nil {
			return status.FromContextError(err).Err()
		}
	}
	if !t.refused {
		return nil
	}
	g.writeRate.Add(1)
	return status.Errorf(codes.Unavailable, "keelson: write rate exceeded: %s may take at most %s/s: try again later, or raise the limit with keelson quota set",
		describe(t.slowest.quota, t.slowest.scope), Size(t.slowest.rate()))
}

func (r *rates) take(c Charge, size func() int) (t turn) {
	r.mu.Lock()
	defer r.mu.Unlock()
	now := time.Now()
	r.sweep(now)
	t.debts = c
	for i := range c {
		b := r.bucket(c[i].id())
		if b.paid.Before(now) {
			b.paid = now
		}
		c[i].bucket = b
		if ahead := b.paid.Sub(now) - burst; ahead > t.wait {
			t.wait, t.slowest, t.queue = ahead, c[i], b
		}
	}
	if t.wait > 0 {
		weight := int64(size()) + callOverhead
		t.weight = weight
		// A request that will be refused waits too, to slow down a client in a loop. It leaves half of the room to the others.
		room := int64(maxWaiting)
		if t.wait > maxWait {
			t.wait, t.refused, t.debts, room = maxWait, true, nil, maxWaiting/2
		}
		if r.waiting+weight > room || t.queue.waiting > 0 && t.queue.waiting+weight > maxScopeWaiting {
			return turn{refused: true, slowest: t.slowest}
		}
		r.waiting += weight
		t.queue.waiting += weight
	}
	for _, d := range t.debts {
		d.bucket.paid = d.bucket.paid.Add(d.time())
	}
	return t
}

// leave ends a wait. If the client has given up, its scopes get the bytes back.
func (r *rates) leave(t turn, gaveUp error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.waiting -= t.weight
	t.queue.waiting -= t.weight
	if gaveUp != nil {
		for _, d := range t.debts {
			d.bucket.paid = d.bucket.paid.Add(-d.time())
		}
	}
}

func (r *rates) bucket(id scopeID) *bucket {
	b := r.buckets[id]
	if b == nil && len(r.buckets) >= maxBuckets {
		id.child = 0
		b = r.buckets[id]
	}
	if b == nil {
		if r.buckets == nil {
			r.buckets = map[scopeID]*bucket{}
		}
		b = new(bucket)
		r.buckets[id] = b
	}
	return b
}

// sweep drops the buckets that are paid for, at most once a second. Such a bucket equals a new one.
func (r *rates) sweep(now time.Time) {
	if now.Sub(r.swept) >= time.Second {
		r.swept = now
		maps.DeleteFunc(r.buckets, func(_ scopeID, b *bucket) bool { return b.waiting == 0 && !b.paid.After(now) })
	}
}

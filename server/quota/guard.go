// Package quota is a server's part of the quotas by prefix. It limits the write rate, reports the use of quotas, and words and counts
// the refusals. The quotas themselves are in the log, and package mvcc enforces their limits of bytes and keys.
//
// # The write rate
//
//   - A server counts the puts of its own clients, before it commits or forwards them. The leader does not count them again. So a
//     waiting put holds up neither the commit loop nor the stream to the leader.
//   - A scope may be one second ahead of its rate. A request goes on when its scopes are within that second, whatever its own size.
//     So in t seconds a scope gets at most t+1 seconds' worth of bytes, and one more request.
//   - A request waits at most maxWait. The waiting requests have at most maxScopeWaiting bytes in one scope, and maxWaiting bytes in
//     all. A refused request uses none of the rate.
//   - A Guard tracks at most maxBuckets scopes. While all of them are busy, further scopes share one bucket for each quota.
//   - Kubernetes' leases, its other reserves and its deletions do not wait behind ordinary puts. Each of these lanes counts as a scope
//     of its own in the rules above.
//
// # Concurrency
//
// A Guard is safe for concurrent use. It has no goroutine.
package quota

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"hash/maphash"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/prometheus/client_golang/prometheus"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/kube"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// Guard holds one server's state for the quotas of one store. The zero Guard is ready for use.
type Guard struct {
	rates                           rates
	bytes, keys, writeRate, delayed atomic.Int64
}

// Refusal counts err and returns the client's error, if err is a *mvcc.QuotaError. Otherwise it returns nil.
//
// etcd's clients do not repeat a write after RESOURCE_EXHAUSTED. They recognise the alarm NOSPACE by its text, which this error does
// not have. The text does not tell the use, because the client may be unable to read the whole prefix.
func (g *Guard) Refusal(err error) error {
	e, ok := errors.AsType[*mvcc.QuotaError](err)
	if !ok {
		return nil
	}
	count, limit := &g.bytes, Size(e.Quota.Bytes)
	if e.OfKeys {
		count, limit = &g.keys, human.Count(e.Quota.Keys, "key")
	}
	count.Add(1)
	remedy := "delete keys there, or raise the limit with keelson quota set"
	if e.Encrypted {
		remedy = "this object is encrypted, so even its deletion needs space: raise the limit above the use in keelson quota list " +
			"with keelson quota set, or first delete Secrets, ConfigMaps or events there"
	}
	return status.Errorf(codes.ResourceExhausted, "keelson: quota exceeded: %s may hold at most %s: %s", describe(&e.Quota, e.Scope), limit, remedy)
}

// describe names a scope in an error. A child can be as long as a key, and gRPC limits the length of an error.
func describe(q *mvcc.Quota, scope string) string {
	if q.Exact {
		return fmt.Sprintf("the key %.256q", scope)
	}
	if !q.Each {
		return fmt.Sprintf("the prefix %.256q", scope)
	}
	return fmt.Sprintf("%.256q, like each child of %.256q,", scope, q.Prefix)
}

// Size returns a limit in the unit in which it was probably given. The result is exact, and human.ParseSize reads it.
func Size(n int64) string {
	for _, u := range []struct {
		bytes int64
		name  string
	}{
		{humanize.TiByte, "TiB"}, {humanize.TByte, "TB"}, {humanize.GiByte, "GiB"}, {humanize.GByte, "GB"},
		{humanize.MiByte, "MiB"}, {humanize.MByte, "MB"}, {humanize.KByte, "kB"}, {humanize.KiByte, "KiB"},
	} {
		if n != 0 && n%u.bytes == 0 {
			return fmt.Sprintf("%d%s", n/u.bytes, u.name)
		}
	}
	return fmt.Sprintf("%dB", n)
}

// Register adds the metrics to r. The function returns the store's current index.
func (g *Guard) Register(r prometheus.Registerer, index func() *mvcc.Index) error {
	counter := func(o prometheus.CounterOpts, n *atomic.Int64) error {
		return r.Register(prometheus.NewCounterFunc(o, func() float64 { return float64(n.Load()) }))
	}
	refusals := func(limit string, n *atomic.Int64) error {
		return counter(prometheus.CounterOpts{
			Name: "keelson_quota_refusals_total", Help: "The number of writes that this server has rejected because they would exceed a prefix quota.",
			ConstLabels: prometheus.Labels{"limit": limit},
		}, n)
	}
	return errors.Join(
		refusals("bytes", &g.bytes), refusals("keys", &g.keys), refusals("write_rate", &g.writeRate),
		counter(prometheus.CounterOpts{
			Name: "keelson_quota_delayed_writes_total", Help: "The number of writes that were delayed by the write rate limit of a quota.",
		}, &g.delayed),
		r.Register(prometheus.NewGaugeFunc(prometheus.GaugeOpts{Name: "keelson_quotas", Help: "The number of prefix quotas that are set."},
			func() float64 { return float64(index().QuotaCount()) })),
	)
}

// scopeID names the bucket of a scope. A changed rate begins with a new bucket, so raising a rate helps at once.
type scopeID struct {
	prefix string
	rate   int64
	each   bool
	exact  bool
	lane   lane
	child  uint64 // a hash, because a child can be as long as a key. 0 for a whole prefix, and for the bucket that scopes beyond maxBuckets share
}

// Charge holds the bytes that a request puts into each scope that has a write rate. It has each scope once.
type Charge []charged

type charged struct {
	quota *mvcc.Quota
	scope string
	child uint64 // see scopeID
	bytes int64
	put   *pb.PutRequest // nil if the scope has several
	// lane and bucket are set when the request is decided.
	lane   lane
	bucket *bucket
}

func (c *charged) id() scopeID {
	return scopeID{prefix: c.quota.Prefix, rate: c.quota.WriteRate, each: c.quota.Each, exact: c.quota.Exact, lane: c.lane, child: c.child}
}

// time is how long the rate takes to pay for the bytes.
func (c *charged) time() time.Duration {
	return time.Duration(float64(c.bytes) / float64(c.rate()) * float64(time.Second))
}

// Largest returns the most bytes that one scope is charged.
func (c Charge) Largest() (bytes int64) {
	for i := range c {
		bytes = max(bytes, c[i].bytes)
	}
	return bytes
}

// ChargeOf returns the charge of a request. The branch that a transaction will take is not known yet, so the larger one counts.
func ChargeOf(ix *mvcc.Index, request any) Charge {
	switch r := request.(type) {
	case *pb.PutRequest:
		return addPut(nil, ix, r)
	case *pb.TxnRequest:
		return chargeOfTxn(ix, r)
	}
	return nil
}

// exactChild sorts the scope of an exact key apart from that of the same prefix.
const exactChild = 1

var seed = maphash.MakeSeed()

func addPut(c Charge, ix *mvcc.Index, r *pb.PutRequest) Charge {
	key := string(r.Key)
	for q := range ix.QuotasOf(key) {
		if q.WriteRate == 0 || key == kube.CompactRevKey && len(r.Value) < 20 { // Kubernetes must be able to compact
			continue
		}
		put := charged{quota: q, put: r, scope: q.Scope(key), bytes: int64(len(key) + len(r.Value))}
		if r.IgnoreValue { // the old value is written again
			if old := ix.Get(key, ix.Rev); old != nil {
				put.bytes += int64(old.Size)
			}
		}
		if q.Each {
			put.child = maphash.String(seed, put.scope)
		} else if q.Exact {
			put.child = exactChild
		}
		c = append(c, put)
	}
	return c
}

func chargeOfTxn(ix *mvcc.Index, r *pb.TxnRequest) Charge {
	both := append(chargeOfOps(ix, r.Success), chargeOfOps(ix, r.Failure)...)
	return both.merge(func(a, b int64) int64 { return max(a, b) })
}

func chargeOfOps(ix *mvcc.Index, ops []*pb.RequestOp) (c Charge) {
	for _, op := range ops {
		if put := op.GetRequestPut(); put != nil {
			c = addPut(c, ix, put)
		} else if nested := op.GetRequestTxn(); nested != nil {
			c = append(c, chargeOfTxn(ix, nested)...)
		}
	}
	return c.merge(func(a, b int64) int64 { return a + b })
}

// merge combines the bytes of equal scopes, in place. Prefix and child identify a scope.
func (c Charge) merge(combine func(a, b int64) int64) Charge {
	if len(c) < 2 {
		return c
	}
	slices.SortFunc(c, func(a, b charged) int {
		return cmp.Or(cmp.Compare(a.quota.Prefix, b.quota.Prefix), cmp.Compare(a.child, b.child))
	})
	merged := c[:1]
	for _, put := range c[1:] {
		if last := &merged[len(merged)-1]; last.id() == put.id() {
			last.bytes = combine(last.bytes, put.bytes)
			last.put = nil
		} else {
			merged = append(merged, put)
		}
	}
	return merged
}

// lane is a class of puts that has a scope's rate to itself.
type lane uint8

const (
	laneOrdinary lane = iota
	laneLeases
	laneReserves
	laneDeletions
)

// minDeletionRate is the least rate of an exact key whose object is being deleted. A put that waits behind a loop always finds the
// key changed, and so no finalizer could be removed.
const minDeletionRate = 1e6

// rate returns the bytes a second of the put's lane.
func (c *charged) rate() int64 {
	if c.lane == laneDeletions && c.quota.Exact {
		return max(c.quota.WriteRate, minDeletionRate)
	}
	return c.quota.WriteRate
}

// chooseLanes moves a request out of the ordinary lane if Kubernetes depends on it. Such a request has one put.
func (c Charge) chooseLanes() {
	if len(c) == 0 || slices.ContainsFunc(c, func(s charged) bool { return s.put == nil || s.put != c[0].put }) {
		return
	}
	object := kube.PeekObject(c[0].put.Value)
	r, ok := kube.ReserveOf(string(c[0].put.Key))
	ok = ok && object.OfKubernetes()
	deleting := object.Deleting()
	for i := range c {
		switch reserved := ok && r.Under(c[i].quota.Prefix); {
		case reserved && r.Leases:
			c[i].lane = laneLeases
		case deleting:
			c[i].lane = laneDeletions
		case reserved:
			c[i].lane = laneReserves
		}
	}
}

const (
	// burst is how far a scope may be ahead of its rate.
	burst = time.Second
	// These constants bound the waiting requests. Each counts with its size and callOverhead.
	maxWait         = 2 * time.Second
	maxScopeWaiting = 8 << 20
	maxWaiting      = 64 << 20
	callOverhead    = 8 << 10
	// maxBuckets bounds the tracked scopes.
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

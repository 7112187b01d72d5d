package continuous

import (
	"context"
	crand "crypto/rand"
	"fmt"
	"math"
	"math/rand/v2"
	"sync"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
)

const (
	clients = 6
	// pace is the shortest time between two requests of a client. It leaves the processors to the servers.
	pace = 15 * time.Millisecond

	folders      = 8
	keysInFolder = 16

	shortTTL = 2    // these leases expire
	longTTL  = 3600 // these leases are revoked, or stay
)

// client sends random requests, and records their answers. A failed request is no finding: the watch shows whether it took effect.
type client struct {
	id     int64
	rng    *rand.Rand
	store  store
	record *record
	sent   int64
	held   []int64 // the leases that it may revoke
}

// load runs clients until the returned function is called.
func (r *record) load(t *testing.T, s store, seed uint64) (stop func()) {
	ctx, cancel := context.WithCancel(t.Context())
	var running sync.WaitGroup
	for i := range clients {
		c := &client{id: int64(i), rng: rand.New(rand.NewPCG(seed, uint64(i))), store: s, record: r}
		running.Go(func() {
			tick := time.NewTicker(pace)
			defer tick.Stop()
			for ; ctx.Err() == nil; <-tick.C {
				c.step()
			}
		})
	}
	t.Cleanup(running.Wait)
	return func() {
		cancel()
		running.Wait()
	}
}

// progress waits until the clients have got answers to n more puts.
func (r *record) progress(t *testing.T, n int) {
	t.Helper()
	answered := func() (n int) {
		r.locked(func() { n = len(r.writes) })
		return n
	}
	n += answered()
	await.Until(t, "answers to the clients' writes", func() bool { return answered() >= n })
}

// compact compacts as far as the record allows, and waits until a server has removed the old values.
func (r *record) compact(ctx context.Context, srv *server) error {
	_, err := pb.NewKVClient(srv.conn).Compact(ctx, &pb.CompactionRequest{Revision: r.position(), Physical: true})
	return err
}

func (c *client) step() {
	ctx, cancel := context.WithTimeout(context.Background(), requestTimeout)
	defer cancel()
	srv := c.store[c.rng.IntN(len(c.store))]
	c.sent++
	switch n := c.rng.IntN(200); {
	case n < 110:
		_ = c.record.put(ctx, srv, c.put(c.key(), 0))
	case n < 150:
		c.update(ctx, srv)
	case n < 170:
		_, _ = pb.NewKVClient(srv.conn).DeleteRange(ctx, &pb.DeleteRangeRequest{Key: c.key()})
	case n < 176:
		_, _ = pb.NewKVClient(srv.conn).DeleteRange(ctx, c.folder())
	case n < 178:
		c.grant(ctx, srv, shortTTL)
	case n < 197 && len(c.held) < 2:
		c.grant(ctx, srv, longTTL)
	case n < 197:
		c.revoke(ctx, srv)
	default:
		_, _ = pb.NewKVClient(srv.conn).Compact(ctx, &pb.CompactionRequest{Revision: c.record.position()})
	}
}

// key returns a key that all clients write. Keys are not text.
func (c *client) key() []byte {
	return fmt.Appendf(nil, "/plain/%d/\xff\x00%d", c.rng.IntN(folders), c.rng.IntN(keysInFolder))
}

func (c *client) folder() *pb.DeleteRangeRequest {
	n := c.rng.IntN(folders)
	return &pb.DeleteRangeRequest{Key: fmt.Appendf(nil, "/plain/%d/", n), RangeEnd: fmt.Appendf(nil, "/plain/%d0", n)}
}

// put returns a put of a value that is empty, or unique.
func (c *client) put(key []byte, lease int64) *pb.PutRequest {
	value := fmt.Appendf(nil, "%d/%d ", c.id, c.sent)
	size := c.rng.IntN(1000)
	switch c.rng.IntN(200) {
	case 0:
		size = 100_000
	case 1, 2, 3:
		value, size = nil, 0
	}
	for range size {
		value = append(value, byte(c.rng.Uint32()))
	}
	return &pb.PutRequest{Key: key, Value: value, Lease: lease}
}

// acknowledge records the answer to puts that were sent at a time.
func (r *record) acknowledge(sent time.Time, header *pb.ResponseHeader, puts ...*pb.PutRequest) {
	answered := time.Now()
	r.locked(func() {
		r.seen = max(r.seen, header.Revision)
		for _, p := range puts {
			r.writes = append(r.writes, write{p.Key, p.Value, header.Revision, sent, answered})
		}
	})
}

func (r *record) put(ctx context.Context, srv *server, put *pb.PutRequest) error {
	sent := time.Now()
	resp, err := pb.NewKVClient(srv.conn).Put(ctx, put)
	if err == nil {
		r.acknowledge(sent, resp.Header, put)
	}
	return err
}

func putOp(put *pb.PutRequest) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: put}}
}

// update puts two keys, and deletes a folder too if a third key exists. The server refuses it if these overlap.
func (c *client) update(ctx context.Context, srv *server) {
	one, other := c.put(c.key(), 0), c.put(c.key(), 0)
	txn := &pb.TxnRequest{
		Compare: []*pb.Compare{{Key: c.key(), Result: pb.Compare_GREATER, Target: pb.Compare_VERSION, TargetUnion: &pb.Compare_Version{Version: 3}}},
		Success: []*pb.RequestOp{putOp(one), {Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: c.folder()}}, putOp(other)},
		Failure: []*pb.RequestOp{putOp(one), putOp(other)},
	}
	sent := time.Now()
	if resp, err := pb.NewKVClient(srv.conn).Txn(ctx, txn); err == nil {
		c.record.acknowledge(sent, resp.Header, one, other)
	}
}

// grant grants a lease, and attaches up to two keys to it.
func (c *client) grant(ctx context.Context, srv *server, ttl int64) {
	r, id, l := c.record, c.sent*clients+c.id, &lease{ttl: ttl}
	r.locked(func() { r.leases[id], l.notBefore = l, r.seen })
	resp, err := pb.NewLeaseClient(srv.conn).LeaseGrant(ctx, &pb.LeaseGrantRequest{ID: id, TTL: ttl})
	if err != nil {
		return
	}
	keys := 2
	if ttl == longTTL {
		r.locked(func() { l.granted, l.keptUntil = resp.Header.Revision, math.MaxInt64 })
		c.held, keys = append(c.held, id), c.rng.IntN(3)
	}
	for i := range keys {
		_ = r.put(ctx, srv, c.put(fmt.Appendf(nil, "/leased/%d/%d", id, i), id))
	}
}

func (c *client) revoke(ctx context.Context, srv *server) {
	r, id := c.record, c.held[0]
	c.held = c.held[1:]
	r.locked(func() { r.leases[id].keptUntil = r.seen })
	if resp, err := pb.NewLeaseClient(srv.conn).LeaseRevoke(ctx, &pb.LeaseRevokeRequest{ID: id}); err == nil {
		r.locked(func() { r.leases[id].revokedBy = resp.Header.Revision })
	}
}

// expired reports whether the watch has seen a lease expire.
func (r *record) expired() (found bool) {
	r.locked(func() {
		for _, e := range r.events {
			var id int64
			if _, err := fmt.Sscanf(string(e.Kv.Key), "/leased/%d/", &id); err == nil && e.Type == mvccpb.Event_DELETE {
				found = found || r.leases[id].ttl == shortTTL
			}
		}
	})
	return found
}

// fill puts n values of a size, one after another, and returns the last revision. The values overwrite each other, and do not compress.
func (r *record) fill(t *testing.T, srv *server, n, size int) (rev int64) {
	t.Helper()
	for i := range n {
		value := make([]byte, size)
		_, _ = crand.Read(value) // never fails
		assert.OK(t, r.put(t.Context(), srv, &pb.PutRequest{Key: fmt.Append(nil, "/filled/", i%4), Value: value}))
	}
	r.locked(func() { rev = r.writes[len(r.writes)-1].revision })
	await.Until(t, "the last put's event", func() bool { return r.position() >= rev })
	return rev
}

// revokeShort ends the leases that would expire, so that the store stands still.
func (r *record) revokeShort(t *testing.T, srv *server) {
	t.Helper()
	for id, l := range r.leases {
		eventually(t, "a revocation", func(ctx context.Context) (err error) {
			if l.ttl == shortTTL {
				_, err = pb.NewLeaseClient(srv.conn).LeaseRevoke(ctx, &pb.LeaseRevokeRequest{ID: id})
			}
			if status.Code(err) == codes.NotFound {
				return nil
			}
			return err
		})
	}
}

package sqllog

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/memory"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// workload runs concurrent clients against servers on one log. A request must see every write that was acknowledged before
// the request started.
type workload struct {
	t       *testing.T
	mem     *memory.Database
	servers []*server

	mu      sync.Mutex
	acked   map[string]int64 // for each key, the highest revision of an acknowledged put
	created map[string]int   // how many creations of a key were acknowledged
	refused map[string]bool  // the values of puts that certainly failed
	failed  int              // the number of requests that failed
}

// TestServers runs the workload on one, two and three servers, with random failures of the log.
func TestServers(t *testing.T) {
	for _, how := range []struct {
		servers int
		change  []func(*Options)
	}{{servers: 1, change: []func(*Options){unshared}}, {servers: 1}, {servers: 2}, {servers: 3}} {
		for seed := range uint64(4) {
			t.Run(fmt.Sprintf("%d shared %v seed %d", how.servers, how.change == nil, seed), func(t *testing.T) {
				c := &workload{t: t, mem: memory.NewDatabase(), acked: map[string]int64{}, created: map[string]int{}, refused: map[string]bool{}}
				for range how.servers {
					c.servers = append(c.servers, start(t, c.mem, how.change...))
				}
				c.run(seed)
			})
		}
	}
}

func (c *workload) run(seed uint64) {
	var wg sync.WaitGroup
	var following []func()
	for _, s := range c.servers {
		following = append(following, s.follow())
	}
	for n := range 6 {
		wg.Go(func() {
			r := rand.New(rand.NewPCG(seed, uint64(n)))
			for i := range 100 {
				c.fail(r)
				c.step(r, int64(1000*n+i+1))
			}
		})
	}
	wg.Wait()
	for _, stop := range following {
		stop()
	}
	c.finish()
}

func (c *workload) any(r *rand.Rand) *server { return c.servers[r.IntN(len(c.servers))] }

// fail sometimes injects a fault into the log of a random server.
func (c *workload) fail(r *rand.Rand) {
	ops := []memory.Op{memory.OpAppend, memory.OpAppend, memory.OpAppend, memory.OpReadIndex, memory.OpFollow, memory.OpHold, memory.OpValues}
	op, l := ops[r.IntN(len(ops))], c.any(r).log
	if r.IntN(6) > 0 || l.Pending(op) > 0 {
		return
	}
	f := memory.Fault{Err: errors.New("no answer")}
	if op == memory.OpAppend {
		f = []memory.Fault{{Err: drivers.ErrUncertain}, {Err: drivers.ErrUncertain, Apply: true}, {Err: drivers.ErrUncertain, Late: true}, {Err: drivers.ErrNoSpace}}[r.IntN(4)]
	}
	l.Inject(op, f)
}

// answered reports whether a request succeeded. It fails the test for an error that no injected fault explains.
func (c *workload) answered(err error) bool {
	switch {
	case err == nil:
		return true
	case errors.Is(err, ErrStorage), errors.Is(err, drivers.ErrUncertain):
		c.mu.Lock()
		defer c.mu.Unlock()
		c.failed++
	default:
		c.t.Errorf("got %v, want nil, ErrStorage or ErrUncertain", err)
	}
	return false
}

// step sends a random request. The caller must pass a different id each time.
func (c *workload) step(r *rand.Rand, id int64) {
	key, value := fmt.Sprint("k", r.IntN(5)), fmt.Sprint(id)
	c.mu.Lock()
	least := c.acked[key]
	c.mu.Unlock()
	switch r.IntN(10) {
	case 0, 1, 2, 3:
		c.put(c.any(r), key, value)
	case 4:
		c.create(c.any(r), fmt.Sprint("c", id%100/3), value)
	case 5:
		// Send a read-only transaction through the commit loop.
		resp, err := c.any(r).do(&pb.TxnRequest{Success: create(key, "").Failure})
		if c.answered(err) {
			c.fresh("a transaction", resp.(*pb.TxnResponse).Responses[0].GetResponseRange().Kvs, least)
		}
	case 6:
		c.lease(r, id)
	default:
		resp, err := c.any(r).ReadTxn(context.Background(), &pb.TxnRequest{Success: create(key, "").Failure})
		if c.answered(err) {
			c.fresh("a read", resp.Responses[0].GetResponseRange().Kvs, least)
		}
	}
}

// fresh checks that a read is at least as new as the last write acknowledged before the read.
func (c *workload) fresh(what string, kvs []*mvccpb.KeyValue, least int64) {
	if len(kvs) == 0 && least > 0 || len(kvs) > 0 && kvs[0].ModRevision < least {
		c.t.Errorf("%s returned %v, want at least the acknowledged revision %d", what, kvs, least)
	}
}

func (c *workload) put(s *server, key, value string) {
	resp, err := s.do(put(key, value))
	if !c.answered(err) {
		if !errors.Is(err, drivers.ErrUncertain) {
			c.mu.Lock()
			defer c.mu.Unlock()
			c.refused[value] = true
		}
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.acked[key] = max(c.acked[key], resp.(*pb.PutResponse).Header.Revision)
}

func (c *workload) create(s *server, key, value string) {
	resp, err := s.do(create(key, value))
	if c.answered(err) && resp.(*pb.TxnResponse).Succeeded {
		c.mu.Lock()
		defer c.mu.Unlock()
		c.created[key]++
	}
}

// lease grants, renews, uses and revokes a lease, each on a random server.
func (c *workload) lease(r *rand.Rand, id int64) {
	for _, request := range []any{&pb.LeaseGrantRequest{ID: id, TTL: 60}, &mvcc.Renew{ID: id}, &pb.PutRequest{Key: fmt.Append(nil, "l", id), Lease: id}, &pb.LeaseRevokeRequest{ID: id}} {
		if _, err := c.any(r).do(request); !c.answered(err) {
			return
		}
	}
	_, values, err := c.any(r).Range(context.Background(), &pb.RangeRequest{Key: fmt.Append(nil, "l", id)})
	if c.answered(err) && len(values) > 0 {
		c.t.Errorf("a key outlives lease %d", id)
	}
}

// finish lets all servers catch up, and checks that they published the same events.
func (c *workload) finish() {
	for _, s := range c.servers {
		for ok := false; !ok; {
			_, err := s.do(&mvcc.Barrier{})
			_, _, rerr := s.Range(context.Background(), &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}})
			ok = c.answered(err) && c.answered(rerr)
		}
	}
	for _, s := range c.servers {
		if _, err := s.Linearizable(c.t.Context()); err != nil && !errors.Is(err, ErrStorage) {
			c.t.Error(err)
		}
		s.checkPublished()
		s.checkSame(c.servers[0])
		if !slices.EqualFunc(s.events, c.servers[0].events, func(a, b *mvcc.Event) bool {
			return a.Key == b.Key && a.Version == b.Version && a.Prev() == b.Prev() && string(a.Value) == string(b.Value)
		}) {
			c.t.Error("two servers have published different events")
		}
	}
	puts := map[string]int{}
	for _, ev := range c.servers[0].events {
		if c.refused[string(ev.Value)] {
			c.t.Errorf("value %q of key %q was written, but its put was refused", ev.Value, ev.Key)
		}
		if !ev.Tombstone() {
			puts[ev.Key+" "+string(ev.Value)]++
		}
	}
	for what, n := range puts {
		if n > 1 && what[0] != 'l' {
			c.t.Errorf("%q was written %d times", what, n)
		}
	}
	for key, n := range c.created {
		if n > 1 {
			c.t.Errorf("%q was created %d times", key, n)
		}
	}
	if c.failed == 0 {
		c.t.Error("nothing failed")
	}
	checkLog(c.t, c.mem)
	start(c.t, c.mem).checkSame(c.servers[0])
}

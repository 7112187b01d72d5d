package load

import (
	"context"
	"fmt"
	"math/rand/v2"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/internal/base/wait"
)

// client repeats one step, with pauses.
type client struct {
	*Era
	rng  *rand.Rand
	conn int
}

type step func(*client, context.Context)

// optional has the clients that a seed may turn on. They change their connection at each step.
var optional = []struct {
	name  string
	count int
	step  step
}{
	{"lists", 1, (*client).list},
	{"transactions", 1, (*client).transact},
	{"compactions", 1, (*client).compact},
	{"jobs", 1, (*client).runJob},
	{"leases", 2, (*client).useLease},
	{"revocations", 2, (*client).revokeAndRenew},
	{"locks", 2, (*client).useLock},
}

func (e *Era) startClients(ctx context.Context, rng *rand.Rand) {
	const roaming = -1
	starter := func(g *group) func(int, step) {
		ctx, cancel := context.WithCancel(ctx)
		g.cancel, g.stopping = cancel, ctx.Done()
		return func(conn int, do step) {
			c := &client{Era: e, rng: rand.New(rand.NewPCG(rng.Uint64(), 0)), conn: conn}
			g.Go(func() {
				for ; ctx.Err() == nil; c.pause(ctx) {
					if conn == roaming {
						c.roam()
					}
					do(c, ctx)
				}
			})
		}
	}
	write, watch := starter(&e.writers), starter(&e.readers)
	for conn := range e.opts.Conns {
		watch(conn, (*client).watchAll)
		write(conn, (*client).update)
		write(conn, (*client).read)
	}
	for range rng.IntN(3) {
		watch(roaming, (*client).replay)
	}
	for range rng.IntN(4) {
		watch(roaming, (*client).watchSome)
	}
	for _, kind := range optional {
		if rng.IntN(5) < 3 {
			e.kinds = append(e.kinds, kind.name)
			for range kind.count {
				write(roaming, kind.step)
			}
		}
	}
	if e.opts.FloodBytes > 0 {
		e.kinds = append(e.kinds, "floods")
		write(roaming, (*client).flood)
		watch(roaming, (*client).watchSome)
		watch(roaming, (*client).watchSome)
	}
	write(roaming, (*client).serveBursts)
}

// hurriedPace is the longest pause in a hurry.
const hurriedPace = 700 * time.Millisecond

func (c *client) pause(ctx context.Context) {
	c.mu.Lock()
	hurried, inHurry := c.hurried, time.Now().Before(c.hurryUntil)
	c.mu.Unlock()
	if !inHurry {
		select {
		case <-time.After(c.upTo(c.pace)):
		case <-hurried:
		case <-ctx.Done():
		}
	}
	wait.Sleep(ctx, c.upTo(hurriedPace))
}

func (c *client) upTo(d time.Duration) time.Duration {
	return time.Duration(c.rng.Int64N(int64(d) + 1))
}
func (c *client) oneIn(n int) bool { return c.rng.IntN(n) == 0 }
func (c *client) roam()            { c.conn = c.rng.IntN(len(c.opts.Conns)) }

// value returns bytes that no other write has.
func (e *Era) value(size int) []byte {
	serial := e.serial.Add(1)
	v := fmt.Appendf(make([]byte, 0, size+20), "%d:", serial)
	for len(v) < size {
		v = append(v, v[:min(len(v), size-len(v))]...)
	}
	return v
}

const pods, podsEnd = "/registry/pods/", "/registry/pods0"

func (c *client) pod() []byte { return fmt.Appendf(nil, "%sshop/web-%d", pods, c.rng.IntN(6)) }

func (c *client) put(key []byte) *pb.PutRequest {
	return &pb.PutRequest{Key: key, Value: c.value(c.rng.IntN(pick(c.rng, 50, 50, 700, 6000)))}
}

func ops(requests ...proto.Message) (list []*pb.RequestOp) {
	for _, request := range requests {
		op := new(pb.RequestOp)
		switch r := request.(type) {
		case *pb.RangeRequest:
			op.Request = &pb.RequestOp_RequestRange{RequestRange: r}
		case *pb.PutRequest:
			op.Request = &pb.RequestOp_RequestPut{RequestPut: r}
		case *pb.DeleteRangeRequest:
			op.Request = &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: r}
		}
		list = append(list, op)
	}
	return list
}

// ifUnchanged is the transaction of kube-apiserver. The model stands for its watch cache.
func (c *client) ifUnchanged(key []byte, then ...proto.Message) *pb.TxnRequest {
	c.mu.Lock()
	defer c.mu.Unlock()
	known := &pb.Compare_ModRevision{ModRevision: c.State(c.Last())[string(key)].GetModRevision()}
	return &pb.TxnRequest{
		Compare: []*pb.Compare{{Key: key, Target: pb.Compare_MOD, TargetUnion: known}},
		Success: ops(then...), Failure: ops(&pb.RangeRequest{Key: key}),
	}
}

// update creates, changes or deletes an object. It often reads around that write, on any machine: old answers hide there.
func (c *client) update(ctx context.Context) {
	key := c.pod()
	var change proto.Message = c.put(key)
	if c.oneIn(5) {
		change = &pb.DeleteRangeRequest{Key: key}
	}
	other := c.rng.IntN(len(c.opts.Conns))
	if c.oneIn(4) {
		c.readAside(ctx, other)
	}
	request, cancel := context.WithTimeout(ctx, pick(c.rng, time.Second, patience))
	defer cancel()
	wait.Nudge(c.updating)
	switch o := c.send(request, c.conn, c.ifUnchanged(key, change)); {
	case o.err != nil:
	case !o.response.(*pb.TxnResponse).Succeeded:
		c.opts.Reached(pathConflict)
	case c.oneIn(2):
		c.readAside(ctx, other)
	}
}

// readAside does not wait for the answer, so reads overlap on a server that hangs.
func (c *client) readAside(ctx context.Context, conn int) {
	request := &pb.RangeRequest{Key: c.pod(), Serializable: c.oneIn(8)}
	c.writers.Go(func() { c.send(ctx, conn, request) })
}

func (c *client) read(ctx context.Context) { c.readAside(ctx, c.conn) }

// pastRevision returns a revision of the era. It prefers recent ones, and those at the last compaction.
func (c *client) pastRevision() int64 {
	c.mu.Lock()
	defer c.mu.Unlock()
	rev := pick(c.rng, c.seen-c.rng.Int64N(5), c.seen-c.rng.Int64N(50), c.seen-c.rng.Int64N(500), c.mayCompact-1+c.rng.Int64N(3))
	return min(max(rev, c.first), c.seen)
}

// list reads all objects in pages, each from any machine.
func (c *client) list(ctx context.Context) {
	from, rev := []byte(pods), pick(c.rng, 0, c.pastRevision())
	for {
		o := c.send(ctx, c.conn, &pb.RangeRequest{Key: from, RangeEnd: []byte(podsEnd), Limit: 3, Revision: rev, CountOnly: c.oneIn(8)})
		page := o.response.(*pb.RangeResponse)
		if !page.More {
			return
		}
		if rev == 0 {
			rev = o.revision()
		}
		from = fmt.Appendf(nil, "%s\x00", page.Kvs[len(page.Kvs)-1].Key)
		c.roam()
	}
}

// transact changes several keys in one revision, without a condition. So a request that is done twice shows.
func (c *client) transact(ctx context.Context) {
	own := c.put(fmt.Append(nil, "/registry/configmaps/shop/", c.rng.IntN(3)))
	own.PrevKv = true
	var other proto.Message = c.put(c.pod())
	if c.oneIn(6) {
		other = &pb.DeleteRangeRequest{Key: c.pod(), RangeEnd: []byte(podsEnd), PrevKv: true}
	}
	c.send(ctx, c.conn, &pb.TxnRequest{Success: ops(own, other, &pb.RangeRequest{Key: c.pod()})})
}

// runJob deletes a key for good. No later write hides it if it comes back.
func (c *client) runJob(ctx context.Context) {
	key := fmt.Append(nil, "/registry/jobs/shop/", c.serial.Add(1))
	for range 2 {
		c.send(ctx, c.conn, c.put(key))
		c.pause(ctx)
	}
	c.send(ctx, c.conn, &pb.DeleteRangeRequest{Key: key})
}

// compact acts as the compactor of kube-apiserver. It never passes the model.
func (c *client) compact(ctx context.Context) {
	key := []byte("/compact_rev_key")
	if !wait.Sleep(ctx, c.upTo(40*time.Second)) || c.send(ctx, c.conn, c.ifUnchanged(key, c.put(key))).err != nil {
		return
	}
	_ = c.compactUpTo(ctx, c.rng.Int64N(pick[int64](c.rng, 2, 40))) // the next step tries again
}

// compactUpTo leaves so many revisions of the model.
func (c *client) compactUpTo(ctx context.Context, left int64) error {
	request := &pb.CompactionRequest{Physical: c.oneIn(3)}
	c.locked(func() {
		request.Revision = max(c.Last()-left, c.first)
		c.mayCompact = max(c.mayCompact, request.Revision)
	})
	_, err := call(ctx, pb.NewKVClient(c.opts.Conns[c.conn]).Compact, request)
	if err == nil {
		c.locked(func() { c.compacted = max(c.compacted, request.Revision) })
	}
	return err
}

// flood writes more than a watcher's queue or a file of the Raft log holds. Later floods are ever rarer, because they take much time.
func (c *client) flood(ctx context.Context) {
	for rest := 30 * time.Second; wait.Sleep(ctx, c.upTo(rest)); rest *= 3 {
		c.flooding.Store(true)
		for range pick(c.rng, 6, 40) {
			if c.send(ctx, c.conn, &pb.PutRequest{Key: []byte("/registry/secrets/shop/large"), Value: c.value(c.opts.FloodBytes)}).err != nil {
				c.roam()
			}
			wait.Sleep(ctx, c.upTo(300*time.Millisecond))
		}
		c.flooding.Store(false)
	}
}

func (e *Era) newClient(conn int) *client {
	return &client{Era: e, rng: rand.New(rand.NewPCG(uint64(e.serial.Add(1)), 0)), conn: conn}
}

// fork returns a client for another goroutine.
func (c *client) fork() *client {
	return &client{Era: c.Era, rng: rand.New(rand.NewPCG(c.rng.Uint64(), 0)), conn: c.conn}
}

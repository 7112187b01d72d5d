package history

import (
	"cmp"
	"context"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"
)

// Load describes the clients of one round and their requests.
type Load struct {
	// Seed determines the requests of each client.
	Seed uint64
	// Round is the number of this round. It makes values and lease IDs differ from those of other rounds.
	Round int
	// Clients is the number of concurrent clients.
	Clients int
	// Roaming is the number of clients that pick a random connection for each request.
	Roaming int
	// Requests is the number of requests per client. Zero means that clients continue until Stop is closed.
	Requests int
	// Stop is a channel that the caller closes to end the load. Requests in flight still finish. Stop may be nil.
	Stop <-chan struct{}
	// Persistent makes clients continue after an unanswered request.
	Persistent bool
	// Pinned keeps each non-roaming client on its connection, even after errors.
	Pinned bool
	// Pause is the maximum of the random delay before each request. Zero means no delay.
	Pause time.Duration
	// Patience is the timeout of each request. Zero means 10 s.
	Patience time.Duration
	// Keys is the number of distinct keys, nine at most.
	Keys int
	// CompactTo returns the highest revision that may be compacted. Nil disables compactions.
	CompactTo func() int64
	// Recorder receives the requests and answers.
	Recorder *Recorder

	answered atomic.Int64
	mu       sync.Mutex
	leases   []int64
}

// Run starts the clients and waits until they have finished. Each client uses one connection at a time.
// A client stops after an unanswered request, unless l.Persistent is set.
//
// Run calls then() once, when the clients together have completed the number of requests given by the answers argument.
// Other requests may be in flight at that time. Unanswered requests count as completed only if l.Persistent is set.
func (l *Load) Run(ctx context.Context, conns []grpc.ClientConnInterface, answers int64, then func()) {
	var all sync.WaitGroup
	for i := range l.Clients {
		all.Go(func() {
			c := &client{Load: l, n: i, conns: conns, at: i % len(conns), rng: rand.New(rand.NewPCG(l.Seed, uint64(l.Round)<<32|uint64(i))), known: map[string]*mvccpb.KeyValue{}}
			for n := 0; n < l.Requests || l.Requests == 0; n++ {
				if !c.wait(ctx) || !c.send(ctx, c.next()) && !c.recover(ctx) {
					return
				}
				if l.answered.Add(1) == answers {
					then()
				}
			}
		})
	}
	all.Wait()
}

// client generates and sends the requests of one simulated client. Only one goroutine uses it.
type client struct {
	*Load
	n     int
	conns []grpc.ClientConnInterface
	at    int // index in conns
	rng   *rand.Rand
	sent  int
	known map[string]*mvccpb.KeyValue // the last seen state of each key, for compares
	rev   int64                       // the highest revision seen in any answer so far
	fresh int64                       // the lease that the last request granted; the next request may use it
}

// wait pauses before a request, and reports whether the client should continue.
func (c *client) wait(ctx context.Context) bool {
	if c.Pause > 0 {
		return c.sleep(ctx, time.Duration(c.rng.Int64N(int64(c.Pause))))
	}
	select {
	case <-c.Stop:
		return false
	default:
		return ctx.Err() == nil
	}
}

func (c *client) sleep(ctx context.Context, d time.Duration) bool {
	timer := time.NewTimer(d)
	defer timer.Stop()
	select {
	case <-timer.C:
		return true
	case <-c.Stop:
	case <-ctx.Done():
	}
	return false
}

// recover is called after an unanswered request, and reports whether the client should continue.
// It usually moves the client to a random connection. If Load.Pinned is set, the client keeps its connection.
func (c *client) recover(ctx context.Context) bool {
	if !c.Persistent {
		return false
	}
	if !c.Pinned && c.rng.IntN(3) > 0 {
		c.at = c.rng.IntN(len(c.conns))
	}
	return c.sleep(ctx, time.Duration(20+c.rng.IntN(100))*time.Millisecond)
}

func methodOf(r proto.Message) (string, proto.Message) {
	switch r.(type) {
	case *pb.RangeRequest:
		return pb.KV_Range_FullMethodName, &pb.RangeResponse{}
	case *pb.PutRequest:
		return pb.KV_Put_FullMethodName, &pb.PutResponse{}
	case *pb.DeleteRangeRequest:
		return pb.KV_DeleteRange_FullMethodName, &pb.DeleteRangeResponse{}
	case *pb.TxnRequest:
		return pb.KV_Txn_FullMethodName, &pb.TxnResponse{}
	case *pb.CompactionRequest:
		return pb.KV_Compact_FullMethodName, &pb.CompactionResponse{}
	case *pb.LeaseGrantRequest:
		return pb.Lease_LeaseGrant_FullMethodName, &pb.LeaseGrantResponse{}
	default:
		return pb.Lease_LeaseRevoke_FullMethodName, &pb.LeaseRevokeResponse{}
	}
}

// send sends and records one request. It reports whether an answer came.
func (c *client) send(ctx context.Context, request proto.Message) bool {
	c.sent++
	op := &Op{Client: c.n, Server: c.at, Request: request}
	if !c.Recorder.Do(ctx, c.conns[c.at], op, cmp.Or(c.Patience, 10*time.Second)) {
		return false
	}
	c.learn(op)
	return !op.Unknown
}

func (c *client) learn(op *Op) {
	c.rev = max(c.rev, op.Revision())
	switch r := op.Response.(type) {
	case *pb.RangeResponse:
		c.see(r.Kvs)
	case *pb.TxnResponse:
		for _, one := range r.Responses {
			c.see(one.GetResponseRange().GetKvs())
		}
	case *pb.LeaseGrantResponse:
		c.fresh = r.ID
	}
	// Use the lease even if the outcome of its grant is unknown.
	if r, ok := op.Request.(*pb.LeaseGrantRequest); ok && (op.Err == nil || op.Unknown) {
		c.mu.Lock()
		c.leases = append(c.leases, r.ID)
		c.mu.Unlock()
	}
}

func (c *client) see(kvs []*mvccpb.KeyValue) {
	for _, kv := range kvs {
		c.known[string(kv.Key)] = kv
	}
}

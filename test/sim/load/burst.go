package load

import (
	"context"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/internal/base/wait"
)

// burstSize is the number of requests in a burst.
const burstSize = 20

type burst struct {
	conn   int
	length time.Duration
}

// Burst starts requests that depend on each other, but do not wait for each other. They are spread over about the given length, and most
// use the given connection. Burst returns at once. It reports false if the clients have stopped.
func (e *Era) Burst(conn int, length time.Duration) bool {
	select {
	case e.bursts <- burst{conn, length}:
		return true
	case <-e.writers.stopping:
		return false
	}
}

func (c *client) serveBursts(ctx context.Context) {
	for {
		select {
		case b := <-c.bursts:
			own := c.fork()
			c.writers.Go(func() { own.sendBurst(ctx, b) })
		case <-ctx.Done():
			return
		}
	}
}

func (c *client) sendBurst(ctx context.Context, b burst) {
	last := c.put(c.pod()) // the newest write that should succeed
	c.sendAside(ctx, b.conn, last)
	for i := 1; i < burstSize && wait.Sleep(ctx, c.upTo(2*b.length/burstSize)); i++ {
		if c.conn = b.conn; c.oneIn(6) {
			c.roam()
		}
		next := &pb.PutRequest{Key: last.Key, Value: c.value(c.rng.IntN(200)), PrevKv: c.oneIn(2)}
		var request proto.Message
		switch c.rng.IntN(8) {
		case 0, 1:
			next.Key = pick(c.rng, last.Key, c.pod())
			request, last = next, next
		case 2, 3:
			request, last = ifValue(pb.Compare_EQUAL, last.Value, next), next
		case 4: // this compare and the next one fail because of a write in flight
			request = ifValue(pb.Compare_NOT_EQUAL, last.Value, next)
		case 5:
			request = c.ifUnchanged(next.Key, next)
		default:
			request = &pb.RangeRequest{Key: last.Key}
		}
		c.sendAside(ctx, c.conn, request)
	}
}

// sendAside does not wait for the answer. It often reads after the answer, while earlier rounds of reads are still running.
func (c *client) sendAside(ctx context.Context, conn int, request proto.Message) {
	own := c.fork()
	c.writers.Go(func() {
		if own.send(ctx, conn, request).err == nil && own.oneIn(3) {
			own.roam()
			own.read(ctx)
		}
	})
}

func ifValue(result pb.Compare_CompareResult, value []byte, then *pb.PutRequest) *pb.TxnRequest {
	return &pb.TxnRequest{
		Compare: []*pb.Compare{{Key: then.Key, Target: pb.Compare_VALUE, Result: result, TargetUnion: &pb.Compare_Value{Value: value}}},
		Success: ops(then), Failure: ops(&pb.RangeRequest{Key: then.Key}),
	}
}

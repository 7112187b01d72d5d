package cluster

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/test/conformance/history"
	"github.com/keelson-io/keelson/test/crash/linear"
)

// probeTimeout limits each linearizable read of drill.probe. It is short, so that many reads are sent during a partition.
const probeTimeout = 300 * time.Millisecond

// probe starts clients that keep sending requests to member n. The returned function repairs the network and stops the clients.
// That function returns an error if the member failed to answer a serializable read.
func (d *drill) probe(n int) (over func() error) {
	ctx, cancel := context.WithCancel(d.t.Context())
	var all sync.WaitGroup
	var asked, answered atomic.Int64
	repeat := func(limit time.Duration, request func() proto.Message) {
		all.Go(func() {
			for ctx.Err() == nil {
				op := &history.Op{Client: clients + n, Server: n, Request: request()}
				done := d.recorder.Do(d.t.Context(), d.wrap(d.conn(n)), op, limit)
				if op.Serializable() {
					asked.Add(1)
					if done && op.Err == nil {
						answered.Add(1)
					}
				} else {
					op.Late = false // a timeout is not the server's fault here, because these requests have a very short deadline
				}
				time.Sleep(10 * time.Millisecond)
			}
		})
	}
	for range 3 {
		repeat(probeTimeout, func() proto.Message { return everything() })
	}
	repeat(requestTimeout, func() proto.Message {
		r := everything()
		r.Serializable = true
		return r
	})
	repeat(5*probeTimeout, func() proto.Message { return d.value("k1") })
	return func() error {
		cancel()
		_ = d.net.Heal() // let pending requests finish
		all.Wait()
		if asked.Load() == 0 || answered.Load() != asked.Load() {
			return fmt.Errorf("member %d answered %d of %d serializable reads", n, answered.Load(), asked.Load())
		}
		return nil
	}
}

// TestStaleReads tests the checkers: they must detect stale reads from a partitioned leader.
func TestStaleReads(t *testing.T) {
	d := newDrill(t, 3)
	d.form(3)
	d.stale = true
	if err := d.during(func() error { return d.partition(d.anyLeader) }); err != nil {
		t.Fatalf("-seed=%d: %v", d.seed, err)
	}
	if err := d.verify(); !errors.Is(err, linear.ErrIllegal) {
		t.Errorf("-seed=%d: linear.Check missed the stale reads: %v", d.seed, err)
	} else if text := err.Error(); !strings.Contains(text, "was known") {
		t.Errorf("-seed=%d: history.Check missed the stale reads: %.1000s", d.seed, text)
	}
}

// stale makes all reads serializable.
type stale struct{ grpc.ClientConnInterface }

func (c stale) Invoke(ctx context.Context, method string, request, response any, opts ...grpc.CallOption) error {
	if r, ok := request.(*pb.RangeRequest); ok {
		r = proto.CloneOf(r)
		r.Serializable = true
		request = r
	}
	return c.ClientConnInterface.Invoke(ctx, method, request, response, opts...)
}

func (d *drill) wrap(c grpc.ClientConnInterface) grpc.ClientConnInterface {
	if d.stale {
		return stale{c}
	}
	return c
}

package load

import (
	"cmp"
	"errors"
	"flag"
	"fmt"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/bubble"
)

var seeds = flag.Uint64("seeds", 1, "how many seeds TestCuts runs")

func TestErasFollowEachOther(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		c := startCluster(t, 1)
		e := c.begin()
		hurry(e, 20*time.Second)
		first := c.finish(e)
		time.Sleep(time.Minute)

		c.opts.FloodBytes = 300_000
		e = c.begin()
		hurry(e, 40*time.Second)
		before := time.Now()
		assert.OK(t, e.Probe(t.Context(), 0))
		time.Sleep(time.Second) // the event may arrive after the answer
		after := time.Now()
		second := c.finish(e)

		if second.First() != first.Last() || second.State(second.First())[lastingKey].GetLease() == 0 {
			t.Errorf("an era ended at %d, and the next began at %d with %v", first.Last(), second.First(), second.State(second.First()))
		}
		from, to := second.Committed(second.State(second.Last())["/probe"].ModRevision)
		if from.Before(before) || to.Before(from) || to.After(after) {
			t.Errorf("the probe ran from %v to %v, and was committed between %v and %v", before, after, from, to)
		}
	})
}

func TestCuts(t *testing.T) {
	for seed := range *seeds {
		bubble.Run(t, fmt.Sprint(seed), func(t *testing.T) {
			c := startCluster(t, 3)
			c.opts.Seed = seed
			c.opts.Conns = append(c.opts.Conns, c.dial(c.net.Host("down")))
			e := c.begin()
			for member, host := range c.hosts {
				hurry(e, 5*time.Second)
				c.isolate(member, func() { hurry(e, 7*time.Second) })
				c.net.Reset(host, c.net.Host("clients"))
			}
			if r := c.finish(e); r.Last() < r.First()+5 {
				t.Error("the clients have hardly written")
			}
		})
	}
}

func TestStrayWriteMustFitTheHistory(t *testing.T) {
	refuse := onCall(func(*pb.PutRequest, *pb.PutResponse, sender) error { return rpctypes.ErrGRPCCorrupt })
	refuseButWrite := onCall(func(q *pb.PutRequest, _ *pb.PutResponse, send sender) error {
		return cmp.Or(send(q), rpctypes.ErrGRPCCorrupt)
	})
	for name, source := range map[string]struct {
		dialing grpc.DialOption
		broken  bool
	}{"refused": {refuse, false}, "refused, but done": {refuseButWrite, true}} {
		bubble.Run(t, name, func(t *testing.T) {
			c := startCluster(t, 1)
			e := c.begin()
			if err := e.Stray(t.Context(), c.dial(c.hosts[0], source.dialing)); !errors.Is(err, rpctypes.ErrGRPCCorrupt) {
				t.Errorf("Stray returns %v", err)
			}
			e.Finish(t.Context(), c.serving)
			if (c.broken[Linearizable] != nil) != source.broken {
				t.Errorf("the broken promises are %v", c.broken)
			}
		})
	}
}

// No client has an answer that shows this write, so only the last checks can find it.
func TestAuditFindsInventedWrite(t *testing.T) {
	for _, invented := range []bool{false, true} {
		bubble.Run(t, fmt.Sprint(invented), func(t *testing.T) {
			c := startCluster(t, 1)
			e := c.begin()
			hurry(e, 5*time.Second)
			if invented {
				_, err := pb.NewKVClient(c.opts.Conns[0]).Put(t.Context(), &pb.PutRequest{Key: []byte("/invented")})
				assert.OK(t, err)
			}
			answered := e.Audit(t.Context(), c.net.Cut(c.hosts[0], c.net.Host("clients")))
			e.readers.stop()
			if found := len(c.broken) > 0; found != invented || answered != 1 {
				t.Errorf("%d servers have answered, and the broken promises are %v", answered, c.broken)
			}
		})
	}
}

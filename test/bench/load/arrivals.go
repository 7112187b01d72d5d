package load

import (
	"cmp"
	"context"
	"math/rand/v2"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/keelson-io/keelson/test/kit/delay"
)

// arrivalRate is the mean number of requests a second, over all servers.
const arrivalRate = 300

// maxInFlight limits the unanswered requests. Further ones wait in the client, and that wait counts as latency. Without a limit, a stall
// makes kine open connections until Postgres refuses them.
const maxInFlight = 100

// arrivals returns the times of a Poisson process, up to the first one after the measurement. Every call returns the same times.
func (p plan) arrivals() []time.Duration {
	rng := rand.New(rand.NewPCG(1, 1))
	var times []time.Duration
	for at := time.Duration(0); at <= p.warm+p.measure; {
		at += time.Duration(rng.ExpFloat64() / float64(cmp.Or(p.rate, arrivalRate)) * float64(time.Second))
		times = append(times, at)
	}
	return times
}

// driveOpen is like drive, but starts each operation at a planned time, whether or not earlier ones have ended. Latency counts from the
// planned time, so a stall shows in every operation that it holds up. The operations are numbered like those of a single client.
func (r *Run) driveOpen(ctx context.Context, n *node, p plan, op operation) (*outcome, error) {
	times := p.arrivals()
	out := &outcome{done: len(times), least: len(times), elapsed: p.measure}
	var mu sync.Mutex // guards out
	rng := rand.New(rand.NewPCG(2, 2))
	group, gctx := errgroup.WithContext(ctx)
	group.SetLimit(maxInFlight + 1) // one goroutine starts the others
	begin := time.Now()
	group.Go(func() error {
		for i, at := range times {
			planned := begin.Add(at)
			c := n.conn(rng.IntN(len(n.shared))) // taking turns would space out each server's requests
			w := &worker{client: c.Client, at: c.at, done: i}
			if err := firstError(delay.Until(planned), gctx.Err()); err != nil {
				return err
			}
			group.Go(func() error {
				if err := op(gctx, w); err != nil || at < p.warm {
					return err
				}
				took := time.Since(planned)
				mu.Lock()
				defer mu.Unlock()
				out.hist.Record(took)
				out.counted++
				return nil
			})
		}
		return nil
	})
	return out, n.checkLeader(ctx, group.Wait())
}

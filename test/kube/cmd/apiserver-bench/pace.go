package main

import (
	"context"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/keelson-io/keelson/test/kit/delay"
)

// request sends the request with the given number, and checks the response.
type request func(ctx context.Context, number int) error

// latencies is safe for concurrent use.
type latencies struct {
	mu      sync.Mutex
	seconds []float64
}

func (l *latencies) since(begin time.Time) {
	took := time.Since(begin)
	l.mu.Lock()
	defer l.mu.Unlock()
	l.seconds = append(l.seconds, took.Seconds())
}

// record adds the median and the p99 of l.
func (f figures) record(name string, l *latencies) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if slices.Sort(l.seconds); len(l.seconds) > 0 {
		f[name+"-median"], f[name+"-p99"] = l.seconds[len(l.seconds)/2], l.seconds[len(l.seconds)*99/100]
	}
}

// traffic is requests at random times, which do not wait for each other. The times depend only on the rate and the seed.
type traffic struct {
	perSecond float64
	seed      uint64
	send      request
	took      latencies // counted from the planned time
}

// runTraffic runs all kinds of traffic at once, and waits for their last responses.
func runTraffic(ctx context.Context, length time.Duration, all ...*traffic) error {
	group, ctx := errgroup.WithContext(ctx)
	begin := time.Now()
	for _, t := range all {
		group.Go(func() error {
			rng := rand.New(rand.NewPCG(t.seed, 0))
			for number, planned := 0, begin; planned.Sub(begin) < length && ctx.Err() == nil; number++ {
				if err := delay.Until(planned); err != nil {
					return err
				}
				from := planned
				group.Go(func() error {
					defer t.took.since(from)
					return t.send(ctx, number)
				})
				planned = planned.Add(time.Duration(rng.ExpFloat64() / t.perSecond * float64(time.Second)))
			}
			return ctx.Err()
		})
	}
	return group.Wait()
}

// inTurn sends one request after another, with a pause between them.
func inTurn(ctx context.Context, length, pause time.Duration, send request) (*latencies, error) {
	took := new(latencies)
	for number, end := 0, time.Now().Add(length); time.Now().Before(end); number++ {
		begin := time.Now()
		if err := send(ctx, number); err != nil {
			return nil, err
		}
		took.since(begin)
		time.Sleep(pause)
	}
	return took, nil
}

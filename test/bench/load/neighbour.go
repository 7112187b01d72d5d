package load

import (
	"context"
	"errors"
	"fmt"
	"math"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/sync/errgroup"

	"github.com/keelson-io/keelson/test/kit/await"
)

// flood is what a neighbour does as fast as it can.
type flood struct {
	name, title string
	clients     int
	prepare     func(context.Context, *Run, []conn) error
	// do is one request. Its last argument counts the requests of all clients.
	do func(context.Context, *Run, conn, int) error
}

func floods() []flood {
	put := func(ctx context.Context, r *Run, c conn, i int) error {
		_, err := c.Put(ctx, pods.key(i), r.Values.at(i, 0, valueSize))
		return err
	}
	return []flood{
		{"writes", "writes by 200 clients", 200, nil, put},
		{"lists", "lists of 10 MB by 20 clients", 20, func(ctx context.Context, r *Run, all []conn) error {
			return inParallel(ctx, r.number(10_000, 10), 100, func(ctx context.Context, i int) error { return put(ctx, r, all[0], i) })
		}, func(ctx context.Context, _ *Run, c conn, _ int) error {
			_, err := c.Get(ctx, pods.prefix(), clientv3.WithPrefix())
			return err
		}},
		{"watches", "writes by 10 clients, with 1,000 watches", 10, func(ctx context.Context, r *Run, all []conn) error {
			for i := range r.number(1000, 10) {
				events := all[i%len(all)].Watch(ctx, pods.prefix(), clientv3.WithPrefix())
				go func() {
					for range events {
					}
				}()
			}
			return nil
		}, put},
		{"logins", "logins by 100 clients", 100, func(ctx context.Context, _ *Run, all []conn) error {
			_, added := all[0].UserAdd(ctx, "root", "root")
			_, granted := all[0].UserGrantRole(ctx, "root", "root")
			_, enabled := all[0].AuthEnable(ctx)
			return errors.Join(added, granted, enabled)
		}, func(ctx context.Context, _ *Run, c conn, _ int) error {
			_, err := pb.NewAuthClient(c.ActiveConnection()).Authenticate(ctx, &pb.AuthenticateRequest{Name: "root", Password: "root"})
			return err
		}},
	}
}

func neighbourMeasures() []Measure {
	all := []Measure{{"neighbour.alone", "p99 latency of a quiet store, without a noisy neighbor", Seconds}}
	for _, f := range floods() {
		all = append(all, Measure{"neighbour." + f.name, "p99 latency of the quiet store. Neighbor's load: " + f.title, Seconds})
	}
	all = append(all, Measure{"neighbour.worst", "the worst of these four latencies ÷ the latency target", Number})
	for _, f := range floods() {
		all = append(all, Measure{"neighbour." + f.name + "-rate", "throughput of the neighbor: " + f.title, PerSecond})
	}
	return all
}

// neighbour measures a quiet store alone, and beside each flood. Each flood has a store of its own.
func neighbour(ctx context.Context, r *Run) (Figures, error) {
	f, err := r.startFleet(ctx, 1+len(floods()), 1)
	defer f.close(ctx)
	if err != nil {
		return nil, err
	}
	alone, err := r.quietP99(ctx, f)
	if err != nil {
		return nil, err
	}
	figures := Figures{"neighbour.alone": alone}
	for i, fl := range floods() {
		loud, err := f.open(ctx, 1+i, r.Connections)
		if err != nil {
			return nil, err
		}
		p99, rate, err := r.beside(ctx, f, fl, loud)
		if err != nil {
			return nil, fmt.Errorf("beside %s: %w", fl.name, err)
		}
		part := math.Ceil(100*p99/max(3*alone, alone+0.020)) / 100
		figures["neighbour."+fl.name+"-rate"] = rate
		figures["neighbour."+fl.name], figures["neighbour.worst"] = p99, max(figures["neighbour.worst"], part)
	}
	return figures, nil
}

// beside returns the quiet store's p99 during a flood, and the flood's requests a second.
func (r *Run) beside(ctx context.Context, f *fleet, fl flood, loud []conn) (p99, rate float64, _ error) {
	flooding, stop := context.WithCancel(ctx)
	defer stop()
	if fl.prepare != nil {
		if err := fl.prepare(flooding, r, loud); err != nil {
			return 0, 0, err
		}
	}
	var clients errgroup.Group
	var sent, answered atomic.Int64
	for i := range fl.clients {
		clients.Go(func() error {
			for flooding.Err() == nil {
				if err := fl.do(flooding, r, loud[i%len(loud)], int(sent.Add(1))); err == nil {
					answered.Add(1)
				} else if flooding.Err() == nil {
					return err
				}
			}
			return nil
		})
	}
	floodErr := await.Poll(ctx, "the flood's first answer", func(context.Context) error {
		if answered.Load() == 0 {
			return errors.New("there is none")
		}
		return nil
	})
	begin, before := time.Now(), answered.Load()
	p99, err := r.quietP99(ctx, f)
	rate = float64(answered.Load()-before) / time.Since(begin).Seconds()
	stop()
	return p99, rate, errors.Join(floodErr, err, clients.Wait())
}

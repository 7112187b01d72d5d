package load

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/sync/errgroup"

	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/test/bench/server"
)

// Host lists the loads of "keelson host".
func Host() []Load {
	without := func(why string, names ...string) map[string]string {
		reasons := map[string]string{}
		for _, name := range names {
			reasons[name] = why
		}
		return reasons
	}
	const minute, oneStore = time.Minute, "it has one store"
	return []Load{
		{Name: "rest", Timeout: 10 * minute, run: atRest, Without: without(oneStore, server.Keelson, server.KeelsonPostgres), Measures: []Measure{
			{"rest.memory", "100 stores at rest: memory (PSS)", Bytes},
			{"rest.cpu", "100 stores at rest: CPU time per second", Seconds},
		}},
		{
			Name: "thousand", Timeout: 15 * minute, run: thousand,
			Without: without("it has no two hosts", server.Etcd, server.Keelson, server.KeelsonPostgres, server.Host),
			Measures: []Measure{
				{"thousand.connections", "1,000 stores on two hosts, with one client per store and host: Postgres connections per host", Number},
				{"thousand.memory", "1,000 stores on two hosts: memory (PSS)", Bytes},
				{"thousand.cpu", "1,000 stores on two hosts: CPU time per second, without requests", Seconds},
			},
		},
		{Name: "create-tls", Timeout: minute, repeats: 3, run: createInOne, Measures: []Measure{{"create-tls.rate", "write throughput (creates) of one store, 100 clients", PerSecond}}},
		{Name: "neighbour", Timeout: 5 * minute, run: neighbour, Without: without(oneStore, server.Keelson, server.KeelsonPostgres), Measures: neighbourMeasures()},
	}
}

const (
	restConnections = 60
	restPause       = 500 * time.Millisecond
	restTime        = 20 * time.Second
)

// atRest gives each store the load of a control plane at rest: connections with a watch each, and two small writes a second.
func atRest(ctx context.Context, r *Run) (Figures, error) {
	stores := r.number(100, 2)
	f, err := r.startFleet(ctx, stores, 1)
	defer f.close(ctx)
	if err != nil {
		return nil, err
	}
	running, stop := context.WithCancel(ctx)
	defer stop()
	var writers errgroup.Group
	err = inParallel(ctx, stores, 4, func(ctx context.Context, store int) error {
		conns, err := f.open(ctx, store, restConnections)
		if err != nil {
			return err
		}
		var events clientv3.WatchChan
		for i, c := range conns {
			events = c.Watch(running, fmt.Sprintf("/registry/%d/", i), clientv3.WithPrefix(), clientv3.WithPrevKV(), clientv3.WithCreatedNotify())
			if !(<-events).Created {
				return fmt.Errorf("%w: a watch was not created", ErrWrong)
			}
		}
		writers.Go(func() error {
			return renew(running, conns[len(conns)-1], fmt.Sprintf("/registry/%d/lease", len(conns)-1), r.Values, events)
		})
		return nil
	})
	var figures Figures
	if err == nil {
		figures, err = f.measure(ctx, "rest", r.time(restTime))
	}
	stop()
	return figures, errors.Join(err, writers.Wait())
}

// renew overwrites a key twice a second, and checks that its watch reports that.
func renew(ctx context.Context, c conn, key string, values *Values, events clientv3.WatchChan) error {
	wait.Sleep(ctx, rand.N(restPause))
	for i, tick := 0, time.Tick(restPause); ; i++ {
		put, err := c.Put(ctx, key, values.at(0, i, smallValue))
		if err == nil {
			if got := <-events; len(got.Events) != 1 || got.Events[0].Kv.ModRevision != put.Header.Revision {
				err = fmt.Errorf("%w: the watch reports %v after revision %d", ErrWrong, got, put.Header.Revision)
			}
		}
		if ctx.Err() != nil {
			return nil
		}
		if err != nil {
			return err
		}
		select {
		case <-tick:
		case <-ctx.Done():
			return nil
		}
	}
}

// measure lets the servers settle, and then takes their processor time over a period, and their memory at its end.
func (f *fleet) measure(ctx context.Context, name string, period time.Duration) (Figures, error) {
	wait.Sleep(ctx, period/2)
	_, before, beforeErr := f.usage()
	begin := time.Now()
	wait.Sleep(ctx, period)
	took := time.Since(begin)
	memory, after, err := f.usage()
	return Figures{name + ".memory": float64(memory), name + ".cpu": (after - before).Seconds() / took.Seconds()}, errors.Join(beforeErr, err, ctx.Err())
}

// thousand counts the connections to Postgres while all clients write and read, and then measures the hosts without requests.
func thousand(ctx context.Context, r *Run) (Figures, error) {
	const hosts = 2
	stores := r.number(1000, 2)
	f, err := r.startFleet(ctx, stores, hosts)
	defer f.close(ctx)
	if err != nil {
		return nil, err
	}
	conns := make([][]conn, stores)
	err = inParallel(ctx, stores, 100, func(ctx context.Context, i int) (err error) {
		conns[i], err = f.open(ctx, i, hosts)
		return err
	})
	if err != nil {
		return nil, err
	}
	var connections int
	var counting errgroup.Group
	counting.Go(func() (err error) {
		connections, err = f.database.Connections(ctx, hosts, r.time(5*time.Second))
		return err
	})
	err = inParallel(ctx, stores, stores, func(ctx context.Context, i int) error {
		for round := range 4 {
			value := fmt.Sprint(storeName(i), round)
			if _, err := conns[i][round%hosts].Put(ctx, "key", value); err != nil {
				return err
			}
			if got, err := conns[i][(round+1)%hosts].Get(ctx, "key"); err != nil || string(firstValue(got)) != value {
				return errors.Join(err, fmt.Errorf("%w: the other host does not have %q", ErrWrong, value))
			}
		}
		return nil
	})
	if err := errors.Join(err, counting.Wait()); err != nil {
		return nil, err
	}
	figures, err := f.measure(ctx, "thousand", r.time(restTime))
	figures["thousand.connections"] = float64(connections)
	return figures, err
}

func createInOne(ctx context.Context, r *Run) (Figures, error) {
	f, err := r.startFleet(ctx, 1, 1)
	defer f.close(ctx)
	if err == nil {
		f.conns, err = f.open(ctx, 0, r.Connections)
	}
	if err != nil {
		return nil, err
	}
	f.shared = f.conns
	w := &writes{keys: pods, size: valueSize, clients: 100}
	return r.writeLoad(ctx, f.node, w, named{"create-tls", w.create(r.Values)})
}

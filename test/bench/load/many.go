package load

import (
	"context"
	"fmt"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	manyClients = 100
	manyWatches = 30_000
	manyLeases  = 10_000
	manyTTL     = 600
)

// openWatches opens watches of single keys. Each client has one stream, and waits for each answer.
func openWatches(ctx context.Context, r *Run) (Figures, error) {
	n, err := r.fresh(ctx, everywhere)
	if err != nil {
		return nil, err
	}
	defer n.stop(ctx)
	open, cancel := context.WithCancel(ctx)
	defer cancel()
	watchers := make([]clientv3.Watcher, manyClients)
	for i := range watchers {
		watchers[i] = clientv3.NewWatcher(n.conn(i).Client)
		defer watchers[i].Close()
	}
	first := make([]clientv3.WatchChan, manyClients)
	profiled := r.profile(ctx, n, plan{measure: r.time(countedProfile)})
	out, err := r.drive(ctx, n, plan{clients: manyClients, ops: r.number(manyWatches/manyClients, 1)}, func(_ context.Context, w *worker) error {
		events := watchers[w.id].Watch(open, podKey(w.done*manyClients+w.id), clientv3.WithCreatedNotify())
		if resp := <-events; !resp.Created || resp.Canceled {
			return fmt.Errorf("%w: a watch was not created: %v", ErrWrong, resp.Err())
		}
		if w.done == 0 {
			first[w.id] = events
		}
		return nil
	})
	if err := firstError(err, profiled()); err != nil {
		return nil, err
	}
	for i, events := range first {
		if _, err := n.conns[0].Put(ctx, podKey(i), ""); err != nil {
			return nil, err
		}
		if resp := <-events; len(resp.Events) != 1 || string(resp.Events[0].Kv.Key) != podKey(i) {
			return nil, fmt.Errorf("%w: the watch of %s got %v", ErrWrong, podKey(i), resp.Events)
		}
	}
	return Figures{"watch-open.rate": out.rate()}, nil
}

// renewLeases renews leases in turn. Each client has one stream, and waits for each answer.
func renewLeases(ctx context.Context, r *Run) (Figures, error) {
	n, err := r.fresh(ctx, everywhere)
	if err != nil {
		return nil, err
	}
	defer n.stop(ctx)
	each := r.number(manyLeases/manyClients, 1)
	leases := make([][]int64, manyClients)
	_, err = r.drive(ctx, n, plan{clients: manyClients, ops: each}, func(ctx context.Context, w *worker) error {
		resp, err := w.client.Grant(ctx, manyTTL)
		if err == nil {
			leases[w.id] = append(leases[w.id], int64(resp.ID))
		}
		return err
	})
	if err != nil {
		return nil, err
	}
	open, cancel := context.WithCancel(ctx)
	defer cancel()
	streams := make([]pb.Lease_LeaseKeepAliveClient, manyClients)
	for i := range streams {
		if streams[i], err = pb.NewLeaseClient(n.conn(i).ActiveConnection()).LeaseKeepAlive(open); err != nil {
			return nil, err
		}
	}
	return r.readLoad(ctx, n, manyClients, named{"lease-renew", func(_ context.Context, w *worker) error {
		id := leases[w.id][w.done%each]
		if err := streams[w.id].Send(&pb.LeaseKeepAliveRequest{ID: id}); err != nil {
			return err
		}
		resp, err := streams[w.id].Recv()
		if err == nil && (resp.ID != id || resp.TTL != manyTTL) {
			err = fmt.Errorf("%w: the renewal of %x got %v", ErrWrong, id, resp)
		}
		return err
	}})
}

package load

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"time"
)

const (
	objectSize       = 8_000
	objectsPerSpace  = 250 // a namespace has 2 MB
	objectClients    = 100
	objectUpdates    = 20_000
	everythingPages  = 5 // pages of 10,000
	everythingLists  = 3 // per client
	everythingAtOnce = 3

	releaseSize    = 500_000
	releaseClients = 8
	releasePuts    = 800
	releasesRead   = 400

	// countedProfile is the length of the CPU profile of a load that performs a fixed number of operations.
	countedProfile = 3 * time.Second
)

var (
	objects  = keyspace{resource: "pods", namespaces: 200}
	releases = keyspace{resource: "secrets", namespaces: 100}
)

// Objects lists the loads with values as large as real pods and Helm releases.
//
// The first five loads share one store, and must keep their order: the reads expect the values that the store was filled with.
func Objects() []Load {
	const minute = time.Minute
	return []Load{
		{Name: "list-namespace", Timeout: 10 * minute, run: onObjects(listNamespaces), Measures: []Measure{
			{"list-namespace.rate", "50,000 objects of 8 kB: lists of one namespace (2 MB), 4 clients", PerSecond},
		}},
		{Name: "list-all", Timeout: 10 * minute, run: onObjects(listEverything), Measures: []Measure{
			{"list-all.rate", "50,000 objects of 8 kB: lists of all objects in pages of 10,000, 3 clients", PerSecond},
		}},
		{Name: "get-8k", Timeout: 10 * minute, run: onObjects(getObjects), Measures: []Measure{
			{"get-8k.rate", "50,000 objects of 8 kB: read throughput (gets), 100 clients", PerSecond},
			{"get-8k.p99", "", Seconds},
		}},
		{Name: "update-8k", Timeout: 10 * minute, run: onObjects(updateObjects), Measures: []Measure{
			{"update-8k.rate", "50,000 objects of 8 kB: write throughput (updates), 100 clients, one watcher with prev_kv", PerSecond},
		}},
		{Name: "create-8k", Timeout: 10 * minute, run: onObjects(createObjects), Measures: []Measure{
			{"create-8k.rate", "50,000 objects of 8 kB: write throughput (creates), 100 clients", PerSecond},
			{"create-8k.p99", "", Seconds},
		}},
		{Name: "put-500k", Timeout: 5 * minute, run: putReleases, Measures: []Measure{
			{"put-500k.rate", "values of 500 kB: write throughput (puts), 8 clients", PerSecond},
			{"put-500k.p99", "", Seconds},
		}},
		{Name: "get-500k", Timeout: 5 * minute, run: getReleases, Measures: []Measure{
			{"get-500k.rate", "values of 500 kB: read throughput (gets), 8 clients", PerSecond},
			{"get-500k.p99", "", Seconds},
		}},
		{Name: "watch-old", Timeout: 10 * minute, run: watchOld, Measures: []Measure{
			{"watch-old.rate", "single-key watches that catch up from 60,000 revisions back, 200 at a time", PerSecond},
		}},
		{Name: "watch-open", Timeout: 2 * minute, run: openWatches, Measures: []Measure{
			{"watch-open.rate", "single-key watches opened, 30,000 in total, 100 clients", PerSecond},
		}},
		{Name: "lease-renew", Timeout: 2 * minute, run: renewLeases, Measures: []Measure{
			{"lease-renew.rate", "lease renewals, 10,000 leases, 100 clients", PerSecond},
			{"lease-renew.p99", "", Seconds},
		}},
		byName("create-1"),
		{Name: "create-leader", Timeout: minute, run: inCluster(create("create-leader", 100, atLeader)), Measures: []Measure{
			{"create-leader.rate", "write throughput (creates), 100 clients at the leader of three members", PerSecond},
			{"create-leader.p99", "", Seconds},
		}},
	}
}

// inCluster makes a load run on three members of a server that otherwise runs alone.
func inCluster(run func(context.Context, *Run) (Figures, error)) func(context.Context, *Run) (Figures, error) {
	return func(ctx context.Context, r *Run) (Figures, error) {
		members := *r
		members.Spec.Raft, members.Spec.Processes = true, 3
		return run(ctx, &members)
	}
}

// objects returns the number of objects in the shared store.
func (r *Run) objects() int { return r.number(objectsPerSpace, 2) * objects.namespaces }

// onObjects returns a load that starts the server on the shared store and calls measure.
func onObjects(measure func(context.Context, *Run, *node) (Figures, error)) func(context.Context, *Run) (Figures, error) {
	return func(ctx context.Context, r *Run) (Figures, error) {
		dir := filepath.Join(r.Shared, "objects")
		if err := r.fillObjectsOnce(ctx, dir); err != nil {
			return nil, fmt.Errorf("fill the store: %w", err)
		}
		n, err := r.start(ctx, dir, known{key: probe})
		if err != nil {
			return nil, err
		}
		defer n.stop(ctx)
		if err := n.connectAll(ctx, r.Connections, n.all()); err != nil {
			return nil, err
		}
		return measure(ctx, r, n)
	}
}

// fillObjectsOnce creates the objects in dir, unless an earlier load has done so. It stops the server afterwards, so that every load
// meets a new process, whichever loads are selected.
func (r *Run) fillObjectsOnce(ctx context.Context, dir string) error {
	filled := dir + ".filled"
	if _, err := os.Stat(filled); err == nil {
		return nil
	}
	if err := os.RemoveAll(dir); err != nil { // a failed fill may have left a part
		return err
	}
	n, err := r.start(ctx, dir, known{key: probe})
	if err != nil {
		return err
	}
	if err = n.connectAll(ctx, r.Connections, n.all()); err == nil {
		err = r.fillWith(ctx, n, &writes{keys: objects, size: objectSize, clients: objectClients}, r.objects())
	}
	if _, stopErr := n.stop(ctx); err != nil || stopErr != nil {
		return firstError(err, stopErr)
	}
	return os.WriteFile(filled, nil, 0o600)
}

// listNamespaces lists one namespace after another. Each client begins at a different one.
func listNamespaces(ctx context.Context, r *Run, n *node) (Figures, error) {
	p := plan{clients: listClients, warm: r.time(warmTime), measure: r.time(getTime)}
	each := r.objects() / objects.namespaces
	profiled := r.profile(ctx, n, p)
	out, err := r.drive(ctx, n, p, func(ctx context.Context, w *worker) error {
		namespace := (w.id*objects.namespaces/listClients + w.done) % objects.namespaces
		s := &scan{values: r.Values, each: each, next: namespace * each, end: (namespace + 1) * each}
		return s.list(ctx, w.client, objects.namespace(namespace), 0)
	})
	if err := firstError(err, profiled()); err != nil {
		return nil, err
	}
	return Figures{"list-namespace.rate": out.rate()}, nil
}

// listEverything measures a fixed number of lists, because a list takes seconds and few would end within a fixed time.
func listEverything(ctx context.Context, r *Run, n *node) (Figures, error) {
	total := r.objects()
	profiled := r.profile(ctx, n, plan{measure: r.time(countedProfile)})
	out, err := r.drive(ctx, n, plan{clients: everythingAtOnce, ops: everythingLists}, func(ctx context.Context, w *worker) error {
		s := &scan{values: r.Values, each: total / objects.namespaces, end: total}
		return s.list(ctx, w.client, objects.prefix(), total/everythingPages)
	})
	if err := firstError(err, profiled()); err != nil {
		return nil, err
	}
	return Figures{"list-all.rate": out.rate()}, nil
}

func getObjects(ctx context.Context, r *Run, n *node) (Figures, error) {
	ws := &writes{keys: objects, size: objectSize, clients: objectClients}
	return r.readLoad(ctx, n, ws.clients, named{"get-8k", ws.get(r.Values, r.objects())})
}

// updateObjects measures updates from the first write until the watcher has the last event. No object is updated twice, so each
// prev_kv is an old value.
func updateObjects(ctx context.Context, r *Run, n *node) (Figures, error) {
	u := newUpdatesOf(r.Values, writes{keys: objects, size: objectSize, clients: objectClients}, r.objects())
	revision, err := u.readRevisions(ctx, n.conns[0].Client)
	if err != nil {
		return nil, err
	}
	c, err := n.connect(ctx, 0)
	if err != nil {
		return nil, err
	}
	w := &watcher{prefix: objects.prefix(), size: objectSize, prevKV: true, byKey: slices.Clone(u.revs)}
	if err := w.watch(ctx, c.Client, revision+1); err != nil {
		return nil, err
	}
	ph := phase{name: "measure", plan: plan{clients: u.writers, ops: r.number(objectUpdates/u.writers, 1)}}
	profiled := r.profile(ctx, n, plan{measure: r.time(countedProfile)})
	res, err := r.updatePhase(ctx, n, ph, u, []*watcher{w})
	if err := firstError(err, profiled()); err != nil {
		return nil, err
	}
	if _, err := n.conns[0].Delete(ctx, ph.marker(objects)); err != nil {
		return nil, fmt.Errorf("delete the marker: %w", err)
	}
	return Figures{"update-8k.rate": float64(res.events) / res.delivered.Seconds()}, u.verify(ctx, n)
}

func createObjects(ctx context.Context, r *Run, n *node) (Figures, error) {
	ws := &writes{keys: keyspace{resource: "jobs", namespaces: objects.namespaces}, size: objectSize, clients: objectClients}
	return r.writeLoad(ctx, n, ws, named{"create-8k", ws.create(r.Values)})
}

// putReleases measures a fixed number of puts. A fixed time would let a fast disk take gigabytes.
func putReleases(ctx context.Context, r *Run) (Figures, error) {
	n, err := r.fresh(ctx, everywhere)
	if err != nil {
		return nil, err
	}
	defer n.stop(ctx)
	before, err := n.revision(ctx)
	if err != nil {
		return nil, err
	}
	ws := &writes{keys: releases, size: releaseSize, clients: releaseClients}
	profiled := r.profile(ctx, n, plan{measure: r.time(countedProfile)})
	out, err := r.drive(ctx, n, plan{clients: ws.clients, ops: r.number(releasePuts/ws.clients, 1)}, ws.put(r.Values))
	if err := firstError(err, profiled()); err != nil {
		return nil, err
	}
	return Figures{"put-500k.rate": out.rate(), "put-500k.p99": out.p99()}, ws.verify(ctx, n, r.Values, result{before, out})
}

func getReleases(ctx context.Context, r *Run) (Figures, error) {
	n, err := r.fresh(ctx, everywhere)
	if err != nil {
		return nil, err
	}
	defer n.stop(ctx)
	ws := &writes{keys: releases, size: releaseSize, clients: releaseClients}
	total := r.number(releasesRead/ws.clients, 1) * ws.clients
	if err := r.fillWith(ctx, n, ws, total); err != nil {
		return nil, err
	}
	return r.readLoad(ctx, n, ws.clients, named{"get-500k", ws.get(r.Values, total)})
}

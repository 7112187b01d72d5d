package load

import (
	"context"
	"fmt"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	listKeys    = 10_000
	listClients = 4
	pageSize    = 500
	getTime     = 3 * time.Second
	listWarm    = 500 * time.Millisecond
	listTime    = 2 * time.Second
)

// fill uses 100 clients to create the given number of keys, and then verifies the keys.
func (r *Run) fill(ctx context.Context, n *node, total int) (*writes, error) {
	ws := &writes{keys: pods, size: valueSize, clients: 100}
	return ws, r.fillWith(ctx, n, ws, total)
}

// fillWith creates and verifies the first total keys of ws. total must be a multiple of ws.clients.
func (r *Run) fillWith(ctx context.Context, n *node, ws *writes, total int) error {
	before, err := n.revision(ctx)
	if err != nil {
		return err
	}
	out, err := r.drive(ctx, n, plan{clients: ws.clients, ops: total / ws.clients}, ws.create(r.Values))
	if err != nil {
		return fmt.Errorf("create %d keys: %w", total, err)
	}
	return ws.verify(ctx, n, r.Values, result{before, out})
}

// keys returns the number of keys for the read loads. It is a multiple of 100, because Run.fill divides the keys among 100 clients.
func (r *Run) keys() int { return r.number(listKeys/100, 10) * 100 }

// get reads single keys in scattered order from the selected servers. Reads are linearizable by default.
func get(name string, at target, opts ...clientv3.OpOption) func(context.Context, *Run) (Figures, error) {
	return func(ctx context.Context, r *Run) (Figures, error) {
		n, err := r.fresh(ctx, at)
		if err != nil {
			return nil, err
		}
		defer n.stop(ctx)
		total := r.keys()
		ws, err := r.fill(ctx, n, total) // after r.fill, every server has all keys, so even serializable reads find them
		if err != nil {
			return nil, err
		}
		return r.readLoad(ctx, n, ws.clients, named{name, ws.get(r.Values, total, opts...)})
	}
}

func (r *Run) readLoad(ctx context.Context, n *node, clients int, do named) (Figures, error) {
	p := plan{clients: clients, warm: r.time(warmTime), measure: r.time(getTime)}
	profiled := r.profile(ctx, n, p)
	out, err := r.drive(ctx, n, p, do.op)
	if err := firstError(err, profiled()); err != nil {
		return nil, err
	}
	return Figures{do.name + ".rate": out.rate(), do.name + ".p99": out.p99()}, nil
}

// get returns an operation that reads one of the first total keys, and checks its value.
func (ws *writes) get(v *Values, total int, opts ...clientv3.OpOption) operation {
	return func(ctx context.Context, w *worker) error {
		// The step 7919 has no common factor with the number of keys, so a client visits every key.
		i := (w.id*total/ws.clients + w.done*7919) % total
		return checkValue(ctx, w.client, ws.keys.key(i), v.at(i, 0, ws.size), opts...)
	}
}

// list measures four ways to list the same keys: unpaged, paged, keys-only and count-only.
func list(ctx context.Context, r *Run) (Figures, error) {
	n, err := r.fresh(ctx, everywhere)
	if err != nil {
		return nil, err
	}
	defer n.stop(ctx)
	l := &lister{total: r.keys(), prefix: pods.prefix(), end: clientv3.GetPrefixRangeEnd(pods.prefix())}
	if _, err := r.fill(ctx, n, l.total); err != nil {
		return nil, err
	}
	figures := Figures{}
	p := plan{clients: listClients, warm: r.time(listWarm), measure: r.time(listTime)}
	profiled := r.profile(ctx, n, plan{warm: p.warm, measure: 4 * (p.warm + p.measure)})
	for _, way := range []struct {
		name string
		op   operation
	}{
		{"list.unpaged", l.unpaged}, {"list.paged", l.paged}, {"list.keys-only", l.keysOnly}, {"list.count", l.count},
	} {
		out, err := r.drive(ctx, n, p, way.op)
		if err != nil {
			return nil, fmt.Errorf("%s: %w", way.name, firstError(err, profiled()))
		}
		figures[way.name] = out.rate()
	}
	return figures, profiled()
}

type lister struct {
	total       int
	prefix, end string
}

func (l *lister) unpaged(ctx context.Context, w *worker) error {
	resp, err := w.client.Get(ctx, l.prefix, clientv3.WithRange(l.end))
	if err != nil {
		return err
	}
	return l.check(w, resp, valueSize)
}

func (l *lister) keysOnly(ctx context.Context, w *worker) error {
	resp, err := w.client.Get(ctx, l.prefix, clientv3.WithRange(l.end), clientv3.WithKeysOnly())
	if err != nil {
		return err
	}
	return l.check(w, resp, 0)
}

func (l *lister) count(ctx context.Context, w *worker) error {
	resp, err := w.client.Get(ctx, l.prefix, clientv3.WithRange(l.end), clientv3.WithCountOnly())
	if err != nil {
		return err
	}
	if resp.Count != int64(l.total) || len(resp.Kvs) != 0 {
		return fmt.Errorf("%w: a count of %d, want %d", ErrWrong, resp.Count, l.total)
	}
	return nil
}

// check verifies the length, order and value sizes of a list response. It checks every key of a client's first response, and only a
// sample of the keys in later responses.
func (l *lister) check(w *worker, resp *clientv3.GetResponse, size int) error {
	if len(resp.Kvs) != l.total || resp.Count != int64(l.total) || resp.More {
		return fmt.Errorf("%w: a list of %d keys, count %d, want %d", ErrWrong, len(resp.Kvs), resp.Count, l.total)
	}
	step := 1
	if w.done > 0 {
		step = l.total / 10
	}
	last := ""
	for i := 0; i < len(resp.Kvs); i += step {
		kv := resp.Kvs[i]
		if string(kv.Key) <= last || len(kv.Value) != size || indexOf(kv.Key) < 0 {
			return fmt.Errorf("%w: %q with a value of %d bytes after %q", ErrWrong, kv.Key, len(kv.Value), last)
		}
		last = string(kv.Key)
	}
	return nil
}

// paged reads all pages as kube-apiserver does. Each page continues after the previous one, at the first page's revision.
func (l *lister) paged(ctx context.Context, w *worker) error {
	opts := []clientv3.OpOption{clientv3.WithRange(l.end), clientv3.WithLimit(pageSize)}
	from, last, seen := l.prefix, "", 0
	for {
		resp, err := w.client.Get(ctx, from, opts...)
		if err != nil {
			return err
		}
		if len(resp.Kvs) == 0 || len(resp.Kvs) > pageSize || string(resp.Kvs[0].Key) <= last {
			return fmt.Errorf("%w: a page of %d keys after %q", ErrWrong, len(resp.Kvs), last)
		}
		if seen == 0 {
			opts = append(opts, clientv3.WithRev(resp.Header.Revision))
		}
		seen += len(resp.Kvs)
		final := resp.Kvs[len(resp.Kvs)-1]
		if len(final.Value) != valueSize {
			return fmt.Errorf("%w: a value of %d bytes", ErrWrong, len(final.Value))
		}
		last = string(final.Key)
		if !resp.More {
			break
		}
		from = last + "\x00"
	}
	if seen != l.total {
		return fmt.Errorf("%w: pages with %d keys together, want %d", ErrWrong, seen, l.total)
	}
	return nil
}

package load

import (
	"cmp"
	"context"
	"fmt"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	valueSize  = 1 << 10
	smallValue = 256
	warmTime   = time.Second
	writeTime  = 3 * time.Second
)

var pods = keyspace{resource: "pods", namespaces: 100}

// create measures kube-apiserver's create transaction on the selected servers.
func create(name string, clients int, at target) func(context.Context, *Run) (Figures, error) {
	return func(ctx context.Context, r *Run) (Figures, error) {
		n, err := r.fresh(ctx, at)
		if err != nil {
			return nil, err
		}
		defer n.stop(ctx)
		w := &writes{keys: pods, size: valueSize, clients: clients}
		return r.writeLoad(ctx, n, w, named{name, w.create(r.Values)})
	}
}

// put measures plain puts of small values to new keys, by 1,000 clients.
func put(ctx context.Context, r *Run) (Figures, error) {
	n, err := r.fresh(ctx, everywhere)
	if err != nil {
		return nil, err
	}
	defer n.stop(ctx)
	w := &writes{keys: keyspace{resource: "leases", namespaces: 100}, size: smallValue, clients: 1000}
	return r.writeLoad(ctx, n, w, named{"put-1000", w.put(r.Values)})
}

type named struct {
	name string
	op   operation
}

func (r *Run) writeLoad(ctx context.Context, n *node, w *writes, do named) (Figures, error) {
	before, err := n.revision(ctx)
	if err != nil {
		return nil, err
	}
	p := plan{clients: w.clients, warm: r.time(warmTime), measure: r.time(cmp.Or(w.time, writeTime))}
	profiled, counted := r.profile(ctx, n, p), n.countConnections(ctx, p)
	out, err := r.drive(ctx, n, p, do.op)
	connections, countErr := counted()
	if err := firstError(err, profiled(), countErr); err != nil {
		return nil, err
	}
	if err := w.verify(ctx, n, r.Values, result{before, out}); err != nil {
		return nil, err
	}
	figures := Figures{do.name + ".rate": out.rate(), do.name + ".p99": out.p99()}
	if n.database != nil {
		figures[do.name+".connections"] = float64(connections)
	}
	if len(out.servers) > 1 {
		figures[do.name+".share"] = out.leastShare()
	}
	return figures, nil
}

// operation is one operation of one client.
type operation = func(context.Context, *worker) error

// writes describes a load that writes new keys. Operation k of client c writes the key with index k*clients + c.
type writes struct {
	keys    keyspace
	size    int
	clients int
	time    time.Duration // how long writeLoad measures; 0: writeTime
	samples int           // how many values verify reads from each server; 0: 64
}

func (ws *writes) index(w *worker) int { return w.done*ws.clients + w.id }

// create returns kube-apiserver's create transaction: put the key if it does not exist.
func (ws *writes) create(v *Values) operation {
	return func(ctx context.Context, w *worker) error {
		i := ws.index(w)
		rev, err := createKey(ctx, w.client, ws.keys.key(i), v.at(i, 0, ws.size))
		if err != nil {
			return err
		}
		return w.wrote(i, rev)
	}
}

func createKey(ctx context.Context, c *clientv3.Client, key, value string) (int64, error) {
	resp, err := c.Txn(ctx).
		If(clientv3.Compare(clientv3.ModRevision(key), "=", 0)).
		Then(clientv3.OpPut(key, value)).
		Commit()
	if err != nil {
		return 0, err
	}
	if !resp.Succeeded || len(resp.Responses) != 1 || resp.Responses[0].GetResponsePut() == nil {
		return 0, fmt.Errorf("%w: the create of a new key was refused or has no answer to its put", ErrWrong)
	}
	return resp.Header.Revision, nil
}

func (ws *writes) put(v *Values) operation {
	return func(ctx context.Context, w *worker) error {
		i := ws.index(w)
		resp, err := w.client.Put(ctx, ws.keys.key(i), v.at(i, 0, ws.size))
		if err != nil {
			return err
		}
		return w.wrote(i, resp.Header.Revision)
	}
}

// result describes a batch of writes: the store's revision before the batch, and the workers' combined outcome.
type result struct {
	before int64
	out    *outcome
}

// verify checks the key count and a sample of the values on every server. It also checks that the revision has risen by at least the
// number of writes. A larger rise is allowed, because kine adds revisions of its own.
func (ws *writes) verify(ctx context.Context, n *node, v *Values, res result) error {
	for at := range n.procs {
		if err := ws.verifyAt(ctx, n.first(at).Client, v, res); err != nil {
			return err
		}
	}
	return nil
}

func (ws *writes) verifyAt(ctx context.Context, c *clientv3.Client, v *Values, res result) error {
	written := res.out.done
	resp, err := c.Get(ctx, ws.keys.prefix(), clientv3.WithPrefix(), clientv3.WithCountOnly())
	if err != nil {
		return fmt.Errorf("count what was written: %w", err)
	}
	if resp.Count != int64(written) {
		return fmt.Errorf("%w: %d keys after %d acknowledged writes", ErrWrong, resp.Count, written)
	}
	if rise := resp.Header.Revision - res.before; rise < int64(written) {
		return fmt.Errorf("%w: the revision rose by %d in %d writes", ErrWrong, rise, written)
	}
	certain := res.out.least * ws.clients // every key below this index was written
	for i := 0; i < certain; i += max(1, certain/cmp.Or(ws.samples, 64)) {
		if err := checkValue(ctx, c, ws.keys.key(i), v.at(i, 0, ws.size)); err != nil {
			return err
		}
	}
	return nil
}

func checkValue(ctx context.Context, c *clientv3.Client, key, want string, opts ...clientv3.OpOption) error {
	resp, err := c.Get(ctx, key, opts...)
	if err != nil {
		return fmt.Errorf("read back %s: %w", key, err)
	}
	if len(resp.Kvs) != 1 || string(resp.Kvs[0].Key) != key || string(resp.Kvs[0].Value) != want {
		return fmt.Errorf("%w: %s has not the value that was written", ErrWrong, key)
	}
	return nil
}

func firstError(errs ...error) error {
	for _, err := range errs {
		if err != nil {
			return err
		}
	}
	return nil
}

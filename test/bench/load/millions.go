package load

import (
	"context"
	"fmt"
	"io"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	millionsKeys    = 5_000_000
	millionsValue   = 200
	millionsWriters = 10
	podNamespaces   = 1000
	// millionsPerTxn shortens the filling. Both servers keep a row for each key, however it was written.
	millionsPerTxn = 100
)

// Millions lists the load on a store with very many keys.
func Millions() []Load {
	return []Load{{Name: "millions", Timeout: time.Hour, run: millions, Measures: []Measure{
		{"millions.serving", "startup time with 5 million keys of 60 bytes", Seconds},
		{"millions.anonymous", "anonymous memory after startup", Bytes},
		{"millions.snapshot", "time to save a snapshot", Seconds},
	}}}
}

func podNamespace(n int) string { return fmt.Sprintf("/registry/pods/team-%04d/", n) }

// podKey returns a key of 60 bytes, like that of a Deployment's pod. The order of the keys has nothing to do with i.
func podKey(i int) string {
	x := mix(i, 0)
	namespace, app := x%podNamespaces, x/podNamespaces%50
	return fmt.Sprintf("%sservice-%02d-%010x-%05x%08d", podNamespace(int(namespace)), app, mix(int(app), int64(namespace))>>24, x>>44, i)
}

// millions restarts a compacted store, and takes a snapshot. Later rounds reuse the store of the first.
func millions(ctx context.Context, r *Run) (Figures, error) {
	total := r.podCount(millionsKeys)
	if err := r.fillPods(ctx, total); err != nil {
		return nil, err
	}
	n, err := r.start(ctx, r.keptData(), r.lastPod(total))
	if err != nil {
		return nil, err
	}
	defer n.stop(ctx)
	rss, err := n.settledRSS(ctx, r.time(largeSettle))
	if err != nil {
		return nil, err
	}
	began := time.Now()
	size, err := n.snapshot(ctx)
	if err != nil {
		return nil, err
	}
	figures := Figures{
		"millions.serving": n.serving.Sub(n.procs[0].Exec).Seconds(), "millions.anonymous": rss.anonymous, "millions.snapshot": time.Since(began).Seconds(),
	}
	resp, err := n.conns[0].Get(ctx, pods.prefix(), clientv3.WithPrefix(), clientv3.WithCountOnly())
	if err == nil && (resp.Count != int64(total) || size < int64(total)*millionsValue) {
		err = fmt.Errorf("%w: %d of %d keys, and a snapshot of %d bytes", ErrWrong, resp.Count, total, size)
	}
	return figures, err
}

// snapshot downloads a snapshot, and returns its size.
func (n *node) snapshot(ctx context.Context) (int64, error) {
	stream, err := n.conns[0].Snapshot(ctx)
	if err != nil {
		return 0, err
	}
	defer stream.Close()
	return io.Copy(io.Discard, stream)
}

// podCount scales a number of keys, and rounds it for putPods.
func (r *Run) podCount(keys int) int {
	const step = millionsWriters * millionsPerTxn
	return r.number(keys/step, 1) * step
}

// lastPod returns the last key of fillPods.
func (r *Run) lastPod(total int) known {
	return known{key: podKey(total - 1), value: r.Values.at(total-1, 0, millionsValue)}
}

// fillPods makes a compacted store with small values in r.Keep, unless an earlier round has done so.
func (r *Run) fillPods(ctx context.Context, total int) error {
	return r.fillOnce(ctx, total, func(ctx context.Context, total int) error {
		n, err := r.start(ctx, r.keptData(), known{key: probe})
		if err != nil {
			return err
		}
		err = r.putPods(ctx, n, total, millionsValue)
		_, stopErr := n.stop(ctx)
		return firstError(err, stopErr)
	})
}

// putPods writes the keys of podKey with values of the given size, and compacts the store.
func (r *Run) putPods(ctx context.Context, n *node, total, size int) error {
	if err := n.connectAll(ctx, r.Connections, n.all()); err != nil {
		return err
	}
	_, err := r.drive(ctx, n, plan{clients: millionsWriters, ops: total / millionsWriters / millionsPerTxn}, func(ctx context.Context, w *worker) error {
		puts := make([]clientv3.Op, millionsPerTxn)
		for j := range puts {
			i := (w.done*millionsWriters+w.id)*millionsPerTxn + j
			puts[j] = clientv3.OpPut(podKey(i), r.Values.at(i, 0, size))
		}
		_, err := w.client.Txn(ctx).Then(puts...).Commit()
		return err
	})
	if err != nil {
		return err
	}
	return n.compact(ctx)
}

// compact compacts the store at its revision, and waits until the old versions are gone.
func (n *node) compact(ctx context.Context) error {
	revision, err := n.revision(ctx)
	if err == nil {
		_, err = n.conns[0].Compact(ctx, revision, clientv3.WithCompactPhysical())
	}
	return err
}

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
	// millionsPerTxn shortens the filling. Both servers keep a row for each key, however it was written.
	millionsPerTxn = 100
)

// Millions lists the load on a store with very many keys.
func Millions() []Load {
	return []Load{{Name: "millions", Timeout: time.Hour, run: millions, Measures: []Measure{
		{"millions.serving", "5 million keys of 60 bytes in random order: from exec to serving", Seconds},
		{"millions.anonymous", "the same store: anonymous memory after the start", Bytes},
		{"millions.snapshot", "the same store: time for a snapshot", Seconds},
	}}}
}

// podKey returns a key of 60 bytes, like that of a Deployment's pod. The order of the keys has nothing to do with i.
func podKey(i int) string {
	x := mix(i, 0)
	namespace, app := x%1000, x/1000%50
	return fmt.Sprintf("/registry/pods/team-%04d/service-%02d-%010x-%05x%08d", namespace, app, mix(int(app), int64(namespace))>>24, x>>44, i)
}

// millions restarts a compacted store, and takes a snapshot. Later rounds reuse the store of the first.
func millions(ctx context.Context, r *Run) (Figures, error) {
	const step = millionsWriters * millionsPerTxn
	total := r.number(millionsKeys/step, 1) * step
	if err := r.fillOnce(ctx, total, r.fillMillions); err != nil {
		return nil, err
	}
	n, err := r.start(ctx, r.keptData(), known{key: podKey(total - 1), value: r.Values.at(total-1, 0, millionsValue)})
	if err != nil {
		return nil, err
	}
	defer n.stop(ctx)
	rss, err := n.settledRSS(ctx, r.time(largeSettle))
	if err != nil {
		return nil, err
	}
	began := time.Now()
	stream, err := n.conns[0].Snapshot(ctx)
	if err != nil {
		return nil, err
	}
	size, err := io.Copy(io.Discard, stream)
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

func (r *Run) fillMillions(ctx context.Context, total int) error {
	n, err := r.start(ctx, r.keptData(), known{key: probe})
	if err != nil {
		return err
	}
	defer n.stop(ctx)
	if err := n.connectAll(ctx, r.Connections, n.all()); err != nil {
		return err
	}
	_, err = r.drive(ctx, n, plan{clients: millionsWriters, ops: total / millionsWriters / millionsPerTxn}, func(ctx context.Context, w *worker) error {
		puts := make([]clientv3.Op, millionsPerTxn)
		for j := range puts {
			i := (w.done*millionsWriters+w.id)*millionsPerTxn + j
			puts[j] = clientv3.OpPut(podKey(i), r.Values.at(i, 0, millionsValue))
		}
		_, err := w.client.Txn(ctx).Then(puts...).Commit()
		return err
	})
	if err != nil {
		return err
	}
	revision, err := n.revision(ctx)
	if err == nil {
		_, err = n.conns[0].Compact(ctx, revision, clientv3.WithCompactPhysical())
	}
	if err == nil {
		_, err = n.stop(ctx)
	}
	return err
}

package load

import (
	"context"
	"fmt"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	oldKeys     = 10_000
	oldVersions = 6 // oldKeys × oldVersions revisions
	oldWatches  = 200
	oldBatches  = 3
)

// watchOld measures how fast watches of single keys catch up with a long history. Each batch opens 200 watches at once, on keys that
// no batch has watched before, and ends when each watch has every version of its key.
func watchOld(ctx context.Context, r *Run) (Figures, error) {
	n, err := r.fresh(ctx, everywhere)
	if err != nil {
		return nil, err
	}
	defer n.stop(ctx)
	total := r.number(oldKeys/oldWatches, oldBatches) * oldWatches
	h, err := r.writeHistory(ctx, n, total)
	if err != nil {
		return nil, err
	}
	var took time.Duration
	profiled := r.profile(ctx, n, plan{measure: r.time(countedProfile)})
	for batch := range oldBatches {
		out, err := r.drive(ctx, n, plan{clients: oldWatches, ops: 1}, func(ctx context.Context, w *worker) error {
			return h.catchUp(ctx, w.client, w.id*(total/oldWatches)+batch)
		})
		if err != nil {
			return nil, firstError(err, profiled())
		}
		took += out.elapsed
	}
	return Figures{"watch-old.rate": oldBatches * oldWatches / took.Seconds()}, profiled()
}

// history records the writes to a set of keys.
type history struct {
	values *Values
	from   int64                // the revision of the first write
	revs   [][oldVersions]int64 // for each key, the revisions of its versions
}

// writeHistory puts all keys once for each version. So the versions of a key are spread over the whole history.
func (r *Run) writeHistory(ctx context.Context, n *node, total int) (*history, error) {
	before, err := n.revision(ctx)
	if err != nil {
		return nil, err
	}
	h := &history{values: r.Values, from: before + 1, revs: make([][oldVersions]int64, total)}
	each := total / watchWriters
	_, err = r.drive(ctx, n, plan{clients: watchWriters, ops: each * oldVersions}, func(ctx context.Context, w *worker) error {
		i, version := w.done%each*watchWriters+w.id, w.done/each
		resp, err := w.client.Put(ctx, pods.key(i), h.values.at(i, version, valueSize))
		if err != nil {
			return err
		}
		h.revs[i][version] = resp.Header.Revision
		return w.wrote(i, resp.Header.Revision)
	})
	if err != nil {
		return nil, fmt.Errorf("write the history: %w", err)
	}
	return h, nil
}

// catchUp watches key i from the start of the history, until all its versions have arrived.
func (h *history) catchUp(ctx context.Context, c *clientv3.Client, i int) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	return h.follow(ctx, c.Watch(ctx, pods.key(i), clientv3.WithRev(h.from)), i)
}

// follow checks that the events are the versions of key i, in order.
func (h *history) follow(ctx context.Context, events clientv3.WatchChan, i int) error {
	key, version := pods.key(i), 0
	for resp := range events {
		if err := resp.Err(); err != nil {
			return fmt.Errorf("watch %s: %w", key, err)
		}
		for _, ev := range resp.Events {
			if version == oldVersions || ev.Type != mvccpb.PUT || string(ev.Kv.Key) != key ||
				ev.Kv.ModRevision != h.revs[i][version] || string(ev.Kv.Value) != h.values.at(i, version, valueSize) {
				return fmt.Errorf("%w: watch %s: event %d is %q at revision %d, and was not written so", ErrWrong, key, version+1, ev.Kv.Key, ev.Kv.ModRevision)
			}
			version++
		}
		if version == oldVersions {
			return nil
		}
	}
	return fmt.Errorf("watch %s ended after %d events: %w", key, version, firstError(ctx.Err(), ErrWrong))
}

package crash

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// watcher watches a key range across restarts, and buffers the events until they are checked.
type watcher struct {
	name string
	key  string
	opts []clientv3.OpOption

	mu      sync.Mutex
	next    int64 // the revision to resume from
	events  []event
	seen    map[int64]time.Time
	err     error
	changed chan struct{} // closed and replaced at each change
}

func newWatcher(name, key string, opts ...clientv3.OpOption) *watcher {
	return &watcher{name: name, key: key, opts: opts, next: 2, seen: map[int64]time.Time{}, changed: make(chan struct{})}
}

// run watches from w.next until ctx ends or the watch fails.
func (w *watcher) run(ctx context.Context, client *clientv3.Client) {
	w.mu.Lock()
	start := w.next
	w.mu.Unlock()
	opts := append([]clientv3.OpOption{clientv3.WithRev(start)}, w.opts...)
	for resp := range client.Watch(ctx, w.key, opts...) {
		err := resp.Err()
		w.mu.Lock()
		if err == nil {
			err = w.record(resp)
		}
		if err != nil && ctx.Err() == nil && w.err == nil {
			w.err = fmt.Errorf("watcher %s: %w", w.name, err)
		}
		close(w.changed)
		w.changed = make(chan struct{})
		w.mu.Unlock()
	}
}

// record buffers a response's events. Revisions must rise, and no revision may be split across responses.
func (w *watcher) record(resp clientv3.WatchResponse) error {
	last := w.next
	for _, e := range resp.Events {
		if e.Kv.ModRevision < last {
			return fmt.Errorf("revision %d after %d", e.Kv.ModRevision, last-1)
		}
		last = e.Kv.ModRevision
		if _, ok := w.seen[last]; !ok {
			w.seen[last] = time.Now()
		}
		ev := event{kv: toKV(e.Kv), deleted: e.Type == clientv3.EventTypeDelete}
		if e.PrevKv != nil {
			prev := toKV(e.PrevKv)
			ev.prev = &prev
		}
		w.events = append(w.events, ev)
	}
	if len(resp.Events) > 0 {
		if resp.Header.Revision < last {
			return fmt.Errorf("header revision %d with an event of revision %d", resp.Header.Revision, last)
		}
		w.next = last + 1
	}
	return nil
}

// await waits until the watcher has received rev.
func (w *watcher) await(ctx context.Context, rev int64) error {
	ctx, cancel := context.WithTimeout(ctx, waitTimeout)
	defer cancel()
	for {
		w.mu.Lock()
		next, err, changed := w.next, w.err, w.changed
		w.mu.Unlock()
		if err != nil || next > rev {
			return err
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return fmt.Errorf("watcher %s waits for revision %d, it is at %d: %w", w.name, rev, next-1, ctx.Err())
		}
	}
}

// position returns the last revision received.
func (w *watcher) position() int64 {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.next - 1
}

// collect moves the buffered events to the history.
func (w *watcher) collect(history map[int64]*revision) error {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, e := range w.events {
		r := history[e.mod]
		if r == nil {
			r = &revision{seen: w.seen[e.mod]}
			history[e.mod] = r
		}
		e.prev = nil // ledger.settle fills it in
		r.events = append(r.events, e)
	}
	w.events, w.seen = nil, map[int64]time.Time{}
	return w.err
}

// compare removes the buffered events up to the given revision, and checks that they equal the wanted events.
func (w *watcher) compare(want []event, end int64) error {
	w.mu.Lock()
	defer w.mu.Unlock()
	n := 0
	for n < len(w.events) && w.events[n].mod <= end {
		n++
	}
	got := w.events[:n]
	w.events, w.seen = slices.Clone(w.events[n:]), map[int64]time.Time{}
	return differ(w.name, got, want)
}

func differ(name string, got, want []event) error {
	for i := range min(len(got), len(want)) {
		g, w := got[i], want[i]
		if g.kv != w.kv || g.deleted != w.deleted || !equalKV(g.prev, w.prev) {
			return fmt.Errorf("watcher %s received %v (before: %v), want %v (before: %v)", name, g, g.prev, w, w.prev)
		}
	}
	if len(got) != len(want) {
		return fmt.Errorf("watcher %s received %d events, want %d", name, len(got), len(want))
	}
	return nil
}

func toKV(p *mvccpb.KeyValue) kv {
	return kv{key: string(p.Key), value: string(p.Value), create: p.CreateRevision, mod: p.ModRevision, version: p.Version, lease: p.Lease}
}

package watch

import (
	"context"
	"fmt"
	"io"
	"log/slog"
	"math/rand/v2"
	"sync"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers/memory"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

// observe connects the hub to a store.
func (h *Hub) observe(u sqllog.Update) {
	if u.AuthAt > 0 {
		h.Restrict(u.Index, u.AuthAt)
	}
	switch {
	case u.Watchable:
		h.Publish(u.Index, u.Events)
	case u.Kind == sqllog.Reloaded:
		h.Reloaded(u.Index)
	}
}

// Even with tiny buffer limits, watchers get whole revisions, once and in order. A progress response is never ahead of the events.
func TestWatchersWithConcurrentWriters(t *testing.T) {
	slow.Test(t)
	h := NewHub(Options{RecentBytes: 2000, StreamBytes: 1500, Logger: slog.New(slog.NewTextHandler(io.Discard, nil))})
	var mu sync.Mutex
	var all []*mvcc.Event
	record := func(u sqllog.Update) {
		mu.Lock()
		defer mu.Unlock()
		all = append(all, u.Events...)
	}
	store, err := sqllog.Open(t.Context(), sqllog.Options{Log: memory.NewDatabase().Open(), Observers: []sqllog.Observer{record, h.observe}})
	if err != nil {
		t.Fatal(err)
	}
	h.Attach(store)
	ctx, cancel := context.WithCancel(context.Background())
	var background, readers, writers sync.WaitGroup
	background.Go(func() { _ = store.Run(ctx) })
	background.Go(func() { _ = h.Run(ctx) })
	write := func(r *rand.Rand, n int) {
		for range n {
			txn := &pb.TxnRequest{}
			for _, k := range r.Perm(20)[:1+r.IntN(4)] {
				p := &pb.PutRequest{Key: fmt.Appendf(nil, "%02d", k), Value: []byte("value")}
				txn.Success = append(txn.Success, &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: p}})
			}
			if _, err := store.Do(ctx, txn, 0); err != nil {
				t.Error(err)
			}
		}
	}
	write(rand.New(rand.NewPCG(1, 1)), 100)
	const last = 1 + 100 + 3*200
	for i := range 30 {
		readers.Go(func() {
			r := rand.New(rand.NewPCG(uint64(i), 2))
			s := h.NewStream()
			defer s.Close()
			from := 1 + int64(r.IntN(300)) // a past, current or future revision
			rng := mvcc.Range{Start: fmt.Sprintf("%02d", r.IntN(20))}
			s.Watch(Request{Range: rng, Start: from, Progress: i%2 == 0})
			var got []*mvcc.Event
			for done := false; !done; {
				s.RequestProgress()
				responses, err := s.Next(ctx)
				if err != nil {
					t.Error(err)
					return
				}
				for _, resp := range responses {
					for _, e := range resp.Events {
						got = append(got, e.Event)
					}
					if !resp.Created && len(resp.Events) == 0 {
						if n := len(got); n > 0 && got[n-1].Main > resp.Revision {
							t.Errorf("progress at %d after an event of %d", resp.Revision, got[n-1].Main)
						}
						checkComplete(t, &mu, &all, got, rng, from, resp.Revision)
						done = resp.Revision == last
					}
				}
			}
		})
	}
	for i := range 3 {
		writers.Go(func() { write(rand.New(rand.NewPCG(uint64(i), 3)), 200) })
	}
	writers.Wait()
	readers.Wait()
	cancel()
	background.Wait()
}

// checkComplete compares the received events with the published events of rng in the revisions [from, rev].
func checkComplete(t *testing.T, mu *sync.Mutex, all *[]*mvcc.Event, got []*mvcc.Event, rng mvcc.Range, from, rev int64) {
	mu.Lock()
	defer mu.Unlock()
	n := 0
	for _, e := range *all {
		if e.Main < from || e.Main > rev || !rng.Contains(e.Key) {
			continue
		}
		if n >= len(got) || got[n].Key != e.Key || got[n].Version != e.Version {
			t.Errorf("progress at %d: event %d is not %q %d.%d", rev, n, e.Key, e.Main, e.Sub)
			return
		}
		n++
	}
	if n != len(got) {
		t.Errorf("progress at %d: got %d events, want %d", rev, len(got), n)
	}
}

// TestSimulation checks the guarantees in doc.go under random interleavings. It also checks prev_kv and cancellation by compaction.
func TestSimulation(t *testing.T) {
	coverage := make(map[string]int)
	for seed := range uint64(400) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			simtime.Test(t, func(t *testing.T) { simulate(t, seed, coverage) })
		})
	}
	for _, k := range []string{"events", "prev_kv", "no prev_kv", "prev_kv gone", "compacted", "progress",
		"progress of a watcher", "delayed progress", "refused", "cancelled", "log unreadable", "reloaded", "scan", "lookup", "scrubbed during a lookup"} {
		if coverage[k] < 10 && !t.Failed() {
			t.Errorf("%q occurred %d times, want at least 10: %v", k, coverage[k], coverage)
		}
	}
}

func simulate(t *testing.T, seed uint64, coverage map[string]int) {
	s := newSimulation(t, seed)
	s.run()
	s.settle()
	for _, c := range s.clients {
		c.finish()
	}
	for len(s.clients) > 0 {
		s.clients[0].close()
	}
	if left := s.hub.Stats(); left.Streams+left.Watchers+left.Lagging+s.hub.eager.count() > 0 || s.hub.synced.root != nil {
		t.Errorf("%+v are left when all streams are closed", left)
	}
	for k, n := range s.coverage {
		coverage[k] += n
	}
}

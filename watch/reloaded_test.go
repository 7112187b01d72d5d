package watch

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/memory"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

// indexed is a fake Source that has only an index.
type indexed struct{ atomic.Pointer[mvcc.Index] }

func (s *indexed) Index() *mvcc.Index { return s.Load() }

func (s *indexed) History(context.Context, *mvcc.Index, int64, func([]*mvcc.Event) bool) error {
	return nil
}

func (s *indexed) Values(context.Context, []int64) ([][]byte, error) { return nil, nil }

// grow returns the index after n more puts.
func grow(t *testing.T, ix *mvcc.Index, n int) *mvcc.Index {
	for i := range n {
		b, results := mvcc.Evaluate(ix, mvcc.Env{}, []any{&pb.PutRequest{Key: fmt.Append(nil, "k", i)}})
		if results[0].Err != nil {
			t.Fatal(results[0].Err)
		}
		ix = b.Index(drivers.End{Position: ix.End.Position + 1})
	}
	return ix
}

// A progress request arrives after the store has reloaded its index, but before the store calls Hub.Reloaded. The response must not wait
// for another commit.
func TestProgressAfterReload(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		store := new(indexed)
		store.Store(grow(t, mvcc.NewIndex(), 5))
		h := NewHub(Options{Logger: slog.New(slog.DiscardHandler)})
		h.Attach(store)
		ctx, cancel := context.WithCancel(t.Context())
		done := make(chan error)
		go func() { done <- h.Run(ctx) }()
		s := h.NewStream()
		progress := make(chan int64, 10)
		go func() {
			for {
				responses, err := s.Next(ctx)
				if err != nil {
					close(progress)
					return
				}
				for _, r := range responses {
					if r.ID == NoID {
						progress <- r.Revision
					}
				}
			}
		}()
		ix := grow(t, store.Index(), 5)
		store.Store(ix)
		s.Watch(Request{Range: mvcc.NewRange([]byte("k"), []byte("l"))})
		s.RequestProgress()
		if synctest.Wait(); len(progress) != 0 {
			t.Errorf("got progress at %d, want none before Reloaded", <-progress)
		}
		h.Reloaded(ix)
		synctest.Wait()
		select {
		case rev := <-progress:
			if rev != ix.Rev {
				t.Errorf("progress at %d, want %d", rev, ix.Rev)
			}
		default:
			t.Error("got no progress response")
		}
		cancel()
		<-done
		s.Close()
		for range progress {
			continue
		}
	})
}

// Hub.Break fails three kinds of streams: those that wait in Next, those with queued responses, and those opened later. The streams stay
// failed after later calls to the hub.
func TestBreak(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		store := new(indexed)
		store.Store(grow(t, mvcc.NewIndex(), 5))
		h := NewHub(Options{Logger: slog.New(slog.DiscardHandler)})
		h.Attach(store)
		ctx, cancel := context.WithCancel(t.Context())
		done := make(chan error)
		go func() { done <- h.Run(ctx) }()
		errDifferent := errors.New("another history")
		everything := Request{Range: mvcc.NewRange([]byte{0}, []byte{0})}
		blocked, full, progress, closed := h.NewStream(), h.NewStream(), h.NewStream(), h.NewStream()
		for _, s := range []*Stream{blocked, full, progress, closed} {
			s.Watch(everything)
		}
		if _, err := blocked.Next(ctx); err != nil {
			t.Fatal(err)
		}
		ended := make(chan error)
		go func() { _, err := blocked.Next(ctx); ended <- err }()
		progress.RequestProgress()
		closed.Close()
		synctest.Wait()
		h.Break(errDifferent)
		if err := <-ended; !errors.Is(err, errDifferent) {
			t.Errorf("blocked stream: got %v, want the error of Break", err)
		}
		late := h.NewStream()
		late.Watch(everything)
		h.Publish(store.Index(), []*mvcc.Event{{Key: "k", Version: mvcc.Version{Main: 7, Count: 1, Create: 7}}})
		h.Reloaded(grow(t, store.Index(), 9))
		for i, s := range []*Stream{full, progress, late} {
			s.RequestProgress()
			s.Notify()
			for range 2 {
				if responses, err := s.Next(ctx); !errors.Is(err, errDifferent) {
					t.Errorf("stream %d: got %v, %v, want the error of Break", i, responses, err)
				}
				s.Notify() // wakes Next
			}
			s.Close()
		}
		blocked.Close()
		cancel()
		<-done
		if left := h.Stats(); left.Streams != 0 || len(h.streams) != 0 {
			t.Errorf("got stats %+v, want no streams after all were closed", left)
		}
	})
}

// Across reloads of the index, every watcher must get its events once and in order, or learn that they were compacted. A progress
// response must never be ahead of the events.
//
// The test uses two servers: the watchers are on the first. To force the reloads, the second server deletes log entries that the first
// has not read yet.
func TestWatchersAcrossReloads(t *testing.T) {
	mem := memory.NewDatabase()
	logger := slog.New(slog.NewTextHandler(io.Discard, nil))
	h := NewHub(Options{RecentBytes: 2000, StreamBytes: 1500, Logger: logger})
	var reloads atomic.Int64
	open := func(o sqllog.Options) *sqllog.Store {
		o.Log, o.Logger = mem.Open(), logger
		s, err := sqllog.Open(t.Context(), o)
		if err != nil {
			t.Fatal(err)
		}
		return s
	}
	count := func(u sqllog.Update) {
		if u.Kind == sqllog.Reloaded {
			reloads.Add(1)
		}
	}
	store := open(sqllog.Options{Observers: []sqllog.Observer{count, h.observe}})
	other := open(sqllog.Options{})
	h.Attach(store)
	ctx, cancel := context.WithCancel(context.Background())
	var background, readers sync.WaitGroup
	for _, run := range []func(context.Context) error{store.Run, other.Run, h.Run} {
		background.Go(func() { _ = run(ctx) })
	}
	do := func(request any) {
		if _, err := other.Do(ctx, request, 0); err != nil {
			t.Error(err)
		}
	}
	do(&pb.PutRequest{Key: []byte(written(2))})
	const last = 2 + 60*10
	for i := range 12 {
		readers.Go(func() {
			for from := int64(2); from <= last; {
				from = watchSome(t, ctx, h, written(int64(i)), from, last)
			}
		})
	}
	for n := range 60 {
		for range 10 {
			do(&pb.PutRequest{Key: []byte(written(other.Index().Rev + 1)), Value: []byte("value")})
		}
		if n%3 == 0 {
			do(&pb.CompactionRequest{Revision: other.Index().Rev - int64(n%20)})
			do(&mvcc.Barrier{})
			if _, err := other.Prune(ctx, func(context.Context) error { return nil }); err != nil {
				t.Error(err)
			}
		}
		if _, err := store.Linearizable(ctx); err != nil {
			t.Error(err)
		}
	}
	readers.Wait()
	cancel()
	background.Wait()
	if reloads.Load() == 0 {
		t.Error("the server never reloaded")
	}
}

// written returns the key that the test writes at a revision.
func written(rev int64) string { return fmt.Sprintf("%02d", rev*rev/7%6) }

// watchSome watches key in the revisions [from, last]. It stops early after a compaction, and returns the revision to resume at.
func watchSome(t *testing.T, ctx context.Context, h *Hub, key string, from, last int64) int64 {
	s := h.NewStream()
	defer s.Close()
	s.Watch(Request{Range: mvcc.NewRange([]byte(key), nil), Start: from})
	upTo := from - 1 // all events up to this revision have arrived
	advanceTo := func(rev int64) bool {
		for upTo++; upTo < rev; upTo++ {
			if written(upTo) == key {
				t.Errorf("revision %d of %q is left out before %d", upTo, key, rev)
				return false
			}
		}
		return true
	}
	for {
		s.RequestProgress()
		responses, err := s.Next(ctx)
		if err != nil {
			t.Error(err)
			return last + 1
		}
		for _, r := range responses {
			for _, e := range r.Events {
				if e.Key != key || e.Main <= upTo || written(e.Main) != key || !advanceTo(e.Main) {
					t.Errorf("the event of %q at %d comes after everything up to %d", e.Key, e.Main, upTo)
					return last + 1
				}
			}
			switch {
			case r.Compact > 0 && r.Compact <= upTo+1:
				t.Errorf("compacted at %d, although all events up to %d have arrived", r.Compact, upTo)
				return last + 1
			case r.Compact > 0:
				return r.Compact
			case r.ID == NoID && !r.Created && r.Revision > upTo:
				if !advanceTo(r.Revision+1) || r.Revision == last {
					return last + 1
				}
				upTo = r.Revision
			case r.ID == NoID && r.Revision == last:
				return last + 1
			}
		}
	}
}

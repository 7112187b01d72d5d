package sqllog

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/memory"
	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

// TestReload checks that a server reloads the log if entries were scrubbed before the server read them. Any operation may detect this.
// The server must report Reloaded once, before answering, and then work normally.
func TestReload(t *testing.T) {
	for name, notice := range map[string]func(*server){
		"write":     func(s *server) { s.must(put("own", "x")) },
		"no append": func(s *server) { _, _ = s.do(&pb.LeaseRevokeRequest{ID: 99}) },
		"in a turn": func(s *server) { s.contended = 5; s.must(put("own", "x")) },
		"read":      func(s *server) { s.get("k") },
		"edit": func(s *server) {
			if err := s.syncLoop(context.Background()); err != nil {
				s.t.Error(err)
			}
		},
		"follow": func(s *server) { stop := s.follow(); synctest.Wait(); stop() },
	} {
		t.Run(name, func(t *testing.T) {
			simtime.Test(t, func(t *testing.T) {
				mem := memory.NewDatabase()
				var s *server
				var reloads []*mvcc.Index
				var compacted atomic.Int64
				s = start(t, mem, on(Reloaded, func(u Update) {
					if u.Compacted {
						compacted.Add(1)
					}
					if s.Index() != u.Index {
						t.Error("reloaded before readers see the index")
					}
					reloads = append(reloads, u.Index)
				}))
				s.must(put("k", "old"))
				rev := s.Index().Rev
				other := start(t, mem)
				other.must(&pb.LeaseGrantRequest{ID: 7, TTL: 60})
				other.must(put("k", "new"))
				overtake(other)
				notice(s)
				if len(reloads) != 1 || reloads[0].Compact != other.Index().Compact || reloads[0].Lease(7) == nil || compacted.Load() == 0 {
					t.Fatalf("got %d reloads and %d Compacted calls, want 1 up-to-date reload and at least 1 call", len(reloads), compacted.Load())
				}
				if now := s.Index(); now.Rev <= rev || s.get("k") != "new" || s.Failure() != nil {
					t.Errorf("revision %d after %d, failure %v", now.Rev, rev, s.Failure())
				}
				if _, _, err := s.Range(t.Context(), &pb.RangeRequest{Key: []byte("k"), Revision: rev}); !errors.Is(err, mvcc.ErrCompacted) {
					t.Errorf("read of a compacted revision: got %v, want ErrCompacted", err)
				}
				s.must(put("after", "x"))
				if other.get("after") != "x" || len(reloads) != 1 {
					t.Errorf("after is %q, %d reloads", other.get("after"), len(reloads))
				}
				s.checkSame(other)
				s.stop()
				other.stop()
			})
		})
	}
}

// TestReloadFails: as long as the server cannot reload the log, writes and linearizable reads fail. They never return stale data.
func TestReloadFails(t *testing.T) {
	mem := memory.NewDatabase()
	s, other := start(t, mem), start(t, mem)
	s.must(put("k", "old"))
	other.must(put("k", "new"))
	overtake(other)
	for range 3 {
		s.log.Inject(memory.OpScan, memory.Fault{Err: errors.New("no answer")})
		if _, err := s.do(put("own", "x")); !errors.Is(err, ErrStorage) {
			t.Errorf("write: got %v, want ErrStorage", err)
		}
		s.log.Inject(memory.OpScan, memory.Fault{Apply: true, Err: errors.New("no answer")})
		if _, _, err := s.Range(t.Context(), &pb.RangeRequest{Key: []byte("k")}); !errors.Is(err, ErrStorage) {
			t.Errorf("read: got %v, want ErrStorage", err)
		}
	}
	s.must(put("own", "x"))
	if s.get("k") != "new" || s.Failure() != nil {
		t.Errorf("k is %q, failure %v", s.get("k"), s.Failure())
	}
	other.must(put("more", "x"))
	s.checkSame(other)
}

// copied is a fake Raft replica. Its log may be replaced by another member's copy at any time.
type copied struct {
	drivers.Followed
	mem *memory.Database
}

var _ drivers.Replica = copied{}

func (c copied) Known() drivers.Bounds { return c.mem.Bounds() }

func (c copied) Halted() <-chan struct{} { return nil }

// hookCopied returns an option that wraps the server's log in r, and makes the log a fake Raft replica.
func hookCopied(r *hookedLog, mem *memory.Database) func(*Options) {
	return func(o *Options) {
		hook(r)(o)
		o.Log = copied{r, mem}
	}
}

// replaceable is a fake Raft replica whose epoch the test raises.
type replaceable struct {
	copied
	epoch atomic.Uint64
}

func (r *replaceable) Epoch() uint64 { return r.epoch.Load() }

func (r *replaceable) ScrubIn(ctx context.Context, _ uint64, positions []int64) error {
	return r.Scrub(ctx, positions)
}

// A copy arrives while a compaction is hashed. It is scrubbed, but not so far that the server must reload.
func TestCopyLeavesNoWrongHash(t *testing.T) {
	mem, r := memory.NewDatabase(), new(hookedLog)
	log := &replaceable{copied: copied{r, mem}}
	s, other := start(t, mem, hook(r), func(o *Options) { o.Log = log }), start(t, mem)
	for i := range 700 {
		s.must(put(fmt.Sprint("k", i%5), "x"))
	}
	want := s.hashKV(600)
	s.must(&pb.CompactionRequest{Revision: 600})
	r.between = func() {
		if log.epoch.CompareAndSwap(0, 1) {
			other.must(put("j", "x"))
			other.prune()
		}
	}
	s.prune()
	if got, stored := s.hashes.at(600); log.Epoch() != 1 || stored && got.Sum != want.Sum {
		t.Errorf("the stored hash is %+v in epoch %d, want none or %+v", got, log.Epoch(), want)
	}
}

// TestHistoryDuringCompaction: another server compacts while History runs. If events are missing, the index must already show that
// compaction.
func TestHistoryDuringCompaction(t *testing.T) {
	for _, how := range []string{"shared", "replica"} {
		for _, when := range []string{"before the scan", "in the scan", "at its end"} {
			t.Run(how+" "+when, func(t *testing.T) { historyDuringCompaction(t, how == "replica", when) })
		}
	}
}

func historyDuringCompaction(t *testing.T, replica bool, when string) {
	mem, r := memory.NewDatabase(), new(hookedLog)
	change := hook(r)
	if replica {
		change = hookCopied(r, mem)
	}
	s, other := start(t, mem, change), start(t, mem)
	for i := range 700 {
		s.must(put(fmt.Sprint("k", i%5), "x"))
	}
	ix, compact := s.Index(), int64(0)
	interfere := func() {
		other.must(&pb.CompactionRequest{Revision: 600})
		other.must(put("j", "x"))
		other.prune()
		compact = 600
	}
	switch slices := 0; when {
	case "before the scan":
		s.log.Inject(memory.OpScan, memory.Fault{Before: interfere})
	default:
		r.between = func() {
			if slices++; when == "in the scan" && slices == 1 || slices == 3 && when == "at its end" {
				interfere()
			}
		}
	}
	next := int64(2)
	err := s.History(t.Context(), ix, 2, func(events []*mvcc.Event) bool {
		if s.Index().Compact < compact {
			t.Errorf("%s: compacted at %d, the index knows of %d", when, compact, s.Index().Compact)
		}
		for _, ev := range events {
			if ev.Main != next && s.Index().Compact <= next {
				t.Errorf("%s: revision %d comes after %d, and the index says compacted at %d", when, ev.Main, next-1, s.Index().Compact)
			}
			next = ev.Main + 1
		}
		return true
	})
	if err != nil || next != ix.Rev+1 || s.Index().Compact != compact || compact == 0 {
		t.Errorf("%s: %v, up to %d of %d, the index says compacted at %d of %d", when, err, next-1, ix.Rev, s.Index().Compact, compact)
	}
}

// TestHistoryOfEmptyIndex: History returns no events for an empty index, even if other servers have appended since. The index could
// not supply the previous versions for such events.
func TestHistoryOfEmptyIndex(t *testing.T) {
	for _, how := range []string{"shared", "replica"} {
		t.Run(how, func(t *testing.T) {
			mem, r := memory.NewDatabase(), new(hookedLog)
			change := hook(r)
			if how == "replica" {
				change = hookCopied(r, mem)
			}
			s, other := start(t, mem, change), start(t, mem)
			ix := s.Index()
			other.must(put("k", "old"))
			other.must(put("k", "new"))
			err := s.History(t.Context(), ix, 1, func(events []*mvcc.Event) bool {
				t.Errorf("%d events, the last %+v", len(events), events[len(events)-1])
				return true
			})
			if err != nil || s.Index().Rev != 3 {
				t.Errorf("%v, and then the index is at revision %d", err, s.Index().Rev)
			}
		})
	}
}

// TestHashDuringCompaction: another server compacts while HashKV runs. Both servers must still compute the same hash.
func TestHashDuringCompaction(t *testing.T) {
	for _, rev := range []int64{0, 650} {
		for slice := range 8 {
			mem, r := memory.NewDatabase(), new(hookedLog)
			change := hook(r)
			if slice >= 4 {
				slice -= 4
				change = hookCopied(r, mem)
			}
			s, other := start(t, mem, change), start(t, mem)
			for i := range 700 {
				s.must(put(fmt.Sprint("k", i%5), fmt.Sprint(i)))
			}
			slices := 0
			r.between = func() {
				if slices == slice {
					other.must(&pb.CompactionRequest{Revision: 600})
					other.must(put("j", "x"))
					other.prune()
				}
				slices++
			}
			sum, err := s.HashKV(t.Context(), rev)
			if err != nil {
				t.Fatal(err)
			}
			want, err := other.HashKV(t.Context(), sum.Revision)
			if want.Current = sum.Current; err != nil || sum != want {
				t.Errorf("slice %d: %v, another server says %v, %v", slice, sum, want, err)
			}
		}
	}
}

// TestValuesDuringCompaction: when Values returns ErrScrubbed, the compaction that freed the value is already applied to the index.
func TestValuesDuringCompaction(t *testing.T) {
	mem := memory.NewDatabase()
	s, other := start(t, mem, func(o *Options) { o.CacheBytes = 1 }), start(t, mem)
	s.must(put("k", "old"))
	pos := s.Index().Get("k", 2).Position
	other.must(put("k", "new"))
	other.must(&pb.CompactionRequest{Revision: 3})
	other.must(put("j", "x"))
	other.prune()
	if _, err := s.Values(t.Context(), []int64{pos}); !errors.Is(err, drivers.ErrScrubbed) || s.Index().Compact != 3 {
		t.Errorf("Values returned %v with compact revision %d, want ErrScrubbed and 3", err, s.Index().Compact)
	}
}

// TestReadsDuringForeignPrune checks that reads miss no key while another server scrubs without waiting for them. A read of the
// current revision must succeed. A read of a fixed revision may fail with ErrCompacted.
func TestReadsDuringForeignPrune(t *testing.T) {
	mem := memory.NewDatabase()
	s, other := start(t, mem, func(o *Options) { o.CacheBytes = 1 }), start(t, mem)
	const keys = 10
	for i := range keys {
		other.must(put(fmt.Sprint("k", i), "0"))
	}
	s.get("k")
	ctx, cancel := context.WithCancel(t.Context())
	var wg sync.WaitGroup
	for i := range 4 {
		wg.Go(func() {
			last := int64(0)
			for ctx.Err() == nil {
				r := &pb.RangeRequest{Key: []byte("k"), RangeEnd: []byte("l"), Serializable: i%2 == 0}
				if i >= 2 {
					r.Revision = max(s.Index().Rev-3, keys+1)
				}
				sel, values, err := s.Range(context.Background(), r)
				if errors.Is(err, mvcc.ErrCompacted) && i >= 2 {
					continue
				}
				if err != nil || len(values) != keys || sel.Rev < last {
					t.Errorf("%v: %d keys after revision %d, %v", r, len(values), last, err)
					return
				}
				last = sel.Rev
			}
		})
	}
	for i := range 150 {
		other.must(put(fmt.Sprint("k", i%keys), fmt.Sprint(i)))
		if i%3 == 2 {
			other.must(&pb.CompactionRequest{Revision: other.Index().Rev - int64(i%2)})
			other.must(put("j", "x"))
			other.prune()
		}
	}
	cancel()
	wg.Wait()
	if err := s.Failure(); err != nil {
		t.Errorf("Failure() = %v, want nil", err)
	}
	s.get("k")
	s.checkSame(other)
}

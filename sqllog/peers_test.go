package sqllog

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"runtime"
	"slices"
	"sync"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/memory"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/test/kit/await"
)

// fleet is a group of servers on one log, with at most one keeper (the server that scrubs the log).
type fleet struct {
	t       *testing.T
	mem     *memory.Database
	servers []*server
	peers   []*peers
}

func newFleet(t *testing.T, n int) *fleet {
	f := &fleet{t: t, mem: memory.NewDatabase()}
	for range n {
		f.join()
	}
	f.keeper(0)
	return f
}

// join starts another server, which is not the keeper.
func (f *fleet) join() *server {
	p := new(peers)
	s := start(f.t, f.mem, func(o *Options) { o.Peers, o.loadAtOnce = p, 20 })
	f.servers, f.peers = append(f.servers, s), append(f.peers, p)
	return s
}

// keeper makes server n the keeper (the server that scrubs). If n is -1, no server is the keeper.
func (f *fleet) keeper(n int) {
	for i, p := range f.peers {
		p.mu.Lock()
		p.keeper = i == n
		p.mu.Unlock()
	}
}

// superseded returns the positions of the entries that were superseded at or below upTo and are still in the log.
func (f *fleet) superseded(upTo int64) []int64 {
	f.t.Helper()
	if upTo == 0 {
		return nil
	}
	b := mvcc.NewIndex().Edit(false)
	present := map[int64]bool{}
	err := f.mem.Open().Scan(context.Background(), drivers.ScanOptions{UpTo: upTo}, func(entries []drivers.Entry) error {
		for _, e := range entries {
			present[e.Position] = true
		}
		return b.Load(entries)
	})
	if err != nil {
		f.t.Fatal(err)
	}
	freed := mvcc.Positions(b.TakeSuperseded(upTo))
	slices.Sort(freed)
	return slices.DeleteFunc(slices.Compact(freed), func(p int64) bool { return !present[p] })
}

// prune lets server n catch up with the log and then prune.
func (f *fleet) prune(n int) error {
	err := f.servers[n].refresh(context.Background())
	if err == nil {
		_, err = f.servers[n].Prune(context.Background(), func(context.Context) error { return nil })
	}
	return err
}

// checkClean checks that the log is valid, and that all superseded entries are scrubbed. The last entry may stay.
func (f *fleet) checkClean() {
	f.t.Helper()
	end := f.mem.Bounds().End.Position
	left := f.superseded(end)
	if left = slices.DeleteFunc(left, func(p int64) bool { return p == end }); len(left) > 0 {
		f.t.Errorf("%d superseded entries are left, from %d on", len(left), left[0])
	}
	checkLog(f.t, f.mem)
	for _, s := range f.servers[1:] {
		f.servers[0].checkSame(s)
	}
}

// fill writes a number of keys over and over, and compacts.
func (f *fleet) fill(s *server, keys, times int) {
	for i := range times {
		txn := new(pb.TxnRequest)
		for k := range keys {
			p := put(fmt.Sprintf("k%04d", k), fmt.Sprint(i))
			txn.Success = append(txn.Success, &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: p}})
		}
		s.must(txn)
	}
	s.must(&pb.CompactionRequest{Revision: s.Index().Rev})
	s.must(put("end", "x"))
}

// TestOnlyKeeperScrubs: only the keeper deletes entries from the log. The other servers prune their index, and do not remember what is
// left to delete. A new keeper finds those entries in the log.
func TestOnlyKeeperScrubs(t *testing.T) {
	f := newFleet(t, 3)
	f.fill(f.servers[1], 10, 5)
	for _, s := range f.servers[1:] {
		s.get("k")
		if n := s.prune(); n != 0 || len(s.scrubber.backlog.positions) != 0 || s.Index().Garbage() != 0 {
			t.Errorf("a non-keeper scrubbed %d entries and has a backlog of %d, want 0 and 0", n, len(s.scrubber.backlog.positions))
		}
	}
	if left := f.superseded(f.mem.Bounds().End.Position); len(left) != 40 {
		t.Fatalf("got %d superseded entries, want 40", len(left))
	}
	f.keeper(2)
	if n := f.servers[2].prune(); n != 40 {
		t.Errorf("the next keeper scrubbed %d entries", n)
	}
	f.checkClean()
	// Server 0 does not know that server 2 has scrubbed these entries. Scrubbing them again must do no harm.
	f.keeper(0)
	f.servers[0].prune()
	f.checkClean()
	if n := len(f.servers[0].scrubber.backlog.positions); n != 0 {
		t.Errorf("%d are left to be scrubbed", n)
	}
}

// TestFormerKeeper: a server that is no longer the keeper drops its backlog (the list of entries to scrub).
func TestFormerKeeper(t *testing.T) {
	f := newFleet(t, 2)
	f.fill(f.servers[0], 10, 5)
	f.servers[0].log.Inject(memory.OpScrub, memory.Fault{Err: errors.New("killed")})
	if err := f.prune(0); err == nil || len(f.servers[0].scrubber.backlog.positions) != 40 {
		t.Fatalf("%d are left to be scrubbed, %v", len(f.servers[0].scrubber.backlog.positions), err)
	}
	f.keeper(1)
	if err := f.prune(0); err != nil || len(f.servers[0].scrubber.backlog.positions) != 0 {
		t.Fatalf("got a backlog of %d, %v, want 0, nil", len(f.servers[0].scrubber.backlog.positions), err)
	}
	f.keeper(0)
	if err := f.prune(0); err != nil {
		t.Error(err)
	}
	f.checkClean()
}

// loads returns a function that reports how often server n has scanned the log since this call.
func (f *fleet) loads(n int) (count func() int) {
	before := 1000
	for range before {
		f.servers[n].log.Inject(memory.OpScan, memory.Fault{})
	}
	return func() int { return before - f.servers[n].log.Pending(memory.OpScan) }
}

// TestSurveys: a new keeper rereads the log (a survey). It does so again if a failover may have undone scrubs, but not at every Prune.
func TestSurveys(t *testing.T) {
	f := newFleet(t, 2)
	counts := []func() int{f.loads(0), f.loads(1)}
	for i, step := range []struct {
		do   func()
		want [2]int // how often each server has loaded the log so far
	}{
		{func() {}, [2]int{}}, // the backlog is complete after Open
		{func() { f.fill(f.servers[1], 3, 3) }, [2]int{}},
		{func() { f.mem.Unscrub(0) }, [2]int{1, 0}},
		{func() {}, [2]int{1, 0}},
		{func() { f.fill(f.servers[0], 3, 3); f.keeper(1) }, [2]int{1, 1}},
		{func() { f.fill(f.servers[0], 3, 3) }, [2]int{1, 1}},
		{func() { f.keeper(-1) }, [2]int{1, 1}},
		{func() { f.keeper(0) }, [2]int{2, 1}},
	} {
		step.do()
		for n := range f.servers {
			if err := f.prune(n); err != nil {
				t.Error(err)
			}
			if got := counts[n](); got != step.want[n] {
				t.Errorf("step %d: server %d has loaded the log %d times", i, n, got)
			}
		}
	}
	f.checkClean()
}

// deleteAfterLostScrub overwrites a key, renews a lease, and scrubs the old entries. It undoes that scrub, as a failover can. Then it
// deletes the key and the lease.
func deleteAfterLostScrub(f *fleet) {
	s := f.servers[0]
	s.must(&pb.LeaseGrantRequest{ID: 7, TTL: 60})
	s.must(put("k", "1"))
	s.must(put("k", "2"))
	s.must(&mvcc.Renew{ID: 7})
	s.must(&pb.CompactionRequest{Revision: s.Index().Rev})
	if err := f.prune(0); err != nil {
		f.t.Error(err)
	}
	f.mem.Unscrub(1)
	if left := f.superseded(f.mem.Bounds().End.Position); len(left) < 2 {
		f.t.Fatalf("the lost scrub restored %v, want at least 2 entries", left)
	}
	s.must(&pb.DeleteRangeRequest{Key: []byte("k")})
	s.must(put("j", "1"))
	s.must(&pb.LeaseRevokeRequest{ID: 7})
	s.must(&pb.CompactionRequest{Revision: s.Index().Rev})
	s.must(put("j", "2"))
}

// checkStillDeleted checks that a new server sees neither the key nor the lease that deleteAfterLostScrub deleted.
func (f *fleet) checkStillDeleted(when string) {
	f.t.Helper()
	ix := f.join().Index()
	if v := ix.Get("k", ix.Rev); v != nil || ix.Lease(7) != nil {
		f.t.Errorf("%s: the deleted key or lease is back: %+v, %+v", when, v, ix.Lease(7))
	}
	f.servers[len(f.servers)-1].stop()
	f.servers, f.peers = f.servers[:len(f.servers)-1], f.peers[:len(f.peers)-1]
}

// TestLostScrub checks that a deleted key stays deleted. A failover restores a scrubbed put, and then the key is deleted.
// The tombstone must stay until the put is scrubbed again, even if the keeper changes or dies.
func TestLostScrub(t *testing.T) {
	for _, keeper := range []int{0, 1} {
		f := newFleet(t, 2)
		deleteAfterLostScrub(f)
		f.keeper(keeper)
		f.servers[keeper].log.Inject(memory.OpScrub, memory.Fault{Err: errors.New("killed")})
		if err := f.prune(keeper); err == nil {
			t.Error("Prune succeeded, want the injected error")
		}
		f.checkStillDeleted("the keeper dies")
		f.keeper(1 - keeper)
		if err := f.prune(1 - keeper); err != nil {
			t.Error(err)
		}
		f.checkStillDeleted("the next one has scrubbed")
		f.checkClean()
	}
}

// TestLostWhileScrubbing checks that Prune stops if a failover undoes an earlier scrub, no matter which step Prune has reached.
// Scrubbing more entries could bring a deleted key back.
func TestLostWhileScrubbing(t *testing.T) {
	for name, inject := range map[string]func(*fleet, func()){
		"before the survey's end": func(f *fleet, lose func()) { f.servers[0].log.Inject(memory.OpScan, memory.Fault{Before: lose}) },
		"waiting": func(f *fleet, lose func()) {
			f.peers[0].reached = func(context.Context, int64) error { lose(); return nil }
		},
		"just before a slice": func(f *fleet, lose func()) { f.servers[0].log.Inject(memory.OpScrub, memory.Fault{Before: lose}) },
		"just before another slice": func(f *fleet, lose func()) {
			f.servers[0].log.Inject(memory.OpScrub, memory.Fault{})
			f.servers[0].log.Inject(memory.OpScrub, memory.Fault{Before: lose})
		},
	} {
		f := newFleet(t, 2)
		deleteAfterLostScrub(f)
		f.fill(f.servers[0], 700, 2)
		once := sync.OnceFunc(func() { f.mem.Unscrub(1) })
		inject(f, once)
		before := f.mem.Bounds().Scrubbed
		if err := f.prune(0); !errors.Is(err, drivers.ErrEpoch) {
			t.Errorf("%s: Prune returned %v, want ErrEpoch", name, err)
		}
		if now := f.mem.Bounds().Scrubbed; name == "just before a slice" && now > before {
			t.Errorf("%s: scrubbed up to %d", name, now)
		}
		f.checkStillDeleted(name)
		if err := f.prune(0); err != nil {
			t.Errorf("%s: the next Prune returned %v, want nil", name, err)
		}
		f.checkStillDeleted(name)
		f.checkClean()
	}
}

// TestSurveyFails: a Prune whose survey fails scrubs nothing. The next Prune surveys again.
func TestSurveyFails(t *testing.T) {
	f := newFleet(t, 2)
	f.fill(f.servers[0], 10, 5)
	_ = f.prune(1)
	f.keeper(1)
	for range 3 {
		f.servers[1].log.Inject(memory.OpScan, memory.Fault{Apply: true, Err: errors.New("no answer")})
		if err := f.prune(1); err == nil || f.mem.Bounds().Scrubbed > 0 || f.servers[1].scrubber.backlog.complete {
			t.Errorf("Prune scrubbed up to %d and returned %v, want no scrub and the survey's error", f.mem.Bounds().Scrubbed, err)
		}
	}
	if err := f.prune(1); err != nil {
		t.Error(err)
	}
	f.checkClean()
}

// TestSurveyDetectsDivergence: if a survey finds that the log has diverged, the server scrubs nothing and refuses all requests.
func TestSurveyDetectsDivergence(t *testing.T) {
	f := newFleet(t, 2)
	f.servers[0].must(put("k", "1"))
	f.servers[0].must(put("k", "2"))
	f.servers[0].must(&pb.CompactionRequest{Revision: 3})
	_ = f.prune(1)
	f.keeper(1)
	f.servers[1].log.Inject(memory.OpScan, memory.Fault{Before: func() {
		if err := f.mem.Rewind(2); err != nil {
			t.Error(err)
		}
	}})
	if err := f.prune(1); !errors.Is(err, drivers.ErrDiverged) || f.mem.Bounds().Scrubbed > 0 {
		t.Errorf("Prune scrubbed up to %d and returned %v, want no scrub and the survey's error", f.mem.Bounds().Scrubbed, err)
	}
	f.servers[1].refusesAll()
}

// TestFreedWhileScrubbing: a compaction frees entries while a Prune reads the log, waits or scrubs. The next Prune
// must delete those entries.
func TestFreedWhileScrubbing(t *testing.T) {
	for _, when := range []string{"surveying", "waiting", "scrubbing"} {
		f := newFleet(t, 3)
		f.fill(f.servers[0], 700, 3)
		_ = f.prune(1)
		f.keeper(1)
		keeper, other := f.servers[1], f.servers[2]
		more := sync.OnceFunc(func() {
			f.fill(other, 20, 5)
			other.prune()
		})
		switch when {
		case "surveying":
			keeper.log.Inject(memory.OpScan, memory.Fault{Before: more})
		case "waiting":
			f.peers[1].reached = func(context.Context, int64) error { more(); return nil }
		}
		if _, err := keeper.Prune(t.Context(), func(context.Context) error {
			if when == "scrubbing" {
				more()
			}
			return nil
		}); err != nil {
			t.Error(err)
		}
		// Run the next Prune on the same server, and then on the server that takes over as the keeper.
		for _, next := range []int{1, 2} {
			f.keeper(next)
			if err := f.prune(next); err != nil {
				t.Error(err)
			}
			f.checkClean()
		}
	}
}

// TestLosesKeepership: an old keeper can safely finish its Prune while the new keeper prunes too.
func TestLosesKeepership(t *testing.T) {
	f := newFleet(t, 2)
	f.fill(f.servers[0], 700, 4)
	slices := 0
	if _, err := f.servers[0].Prune(t.Context(), func(context.Context) error {
		if slices++; slices == 4 {
			f.keeper(1)
			f.fill(f.servers[1], 30, 3)
			if err := f.prune(1); err != nil {
				t.Error(err)
			}
			f.checkClean()
		}
		return nil
	}); err != nil || slices < 5 {
		t.Errorf("Prune paused %d times and returned %v, want at least 5 and nil", slices, err)
	}
	f.checkClean()
}

// TestKeeperDies checks that the next keeper, even a newly started one, finishes an interrupted scrub. That keeper must delete all
// superseded entries and no live ones. The test is repeated for each slice of the scrub: the old keeper dies just before or
// just after it deletes that slice.
func TestKeeperDies(t *testing.T) {
	slow.Test(t)
	for at := range 5 {
		for name, fault := range map[string]memory.Fault{
			"not done":        {Err: errors.New("killed")},
			"done":            {Apply: true, Err: errors.New("killed")},
			"in doubt":        {Err: drivers.ErrUncertain},
			"in doubt, done":  {Apply: true, Err: drivers.ErrUncertain},
			"after the slice": {},
		} {
			for _, heir := range []string{"old", "new"} {
				f := newFleet(t, 2)
				keeper := f.servers[0]
				f.fill(keeper, 500, 4)
				_ = f.prune(1)
				f.join()
				slices := 0
				for range at {
					keeper.log.Inject(memory.OpScrub, memory.Fault{})
				}
				keeper.log.Inject(memory.OpScrub, fault)
				_, err := keeper.Prune(t.Context(), func(context.Context) error {
					if slices++; fault.Err == nil && slices > at {
						return errors.New("killed")
					}
					return nil
				})
				if died := err != nil; died != (at < 3) && fault.Err != nil {
					t.Errorf("%s at slice %d: Prune returned %v, want an error exactly for slices 0 to 2", name, at, err)
				}
				_ = f.prune(1)
				next := 1
				if heir == "new" {
					next = 2
				}
				f.keeper(next)
				if err := f.prune(next); err != nil {
					t.Error(err)
				}
				f.checkClean()
				for _, s := range f.servers {
					s.stop()
				}
			}
		}
	}
}

// TestPeersAtRandom lets servers write, compact, prune, fail, start and become the keeper at random, while failovers undo scrubs.
// Loading the log must always give the state that the servers serve. In the end, all superseded entries must be scrubbed, and no others.
func TestPeersAtRandom(t *testing.T) {
	for seed := range uint64(16) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			r := rand.New(rand.NewPCG(seed, 0))
			f := newFleet(t, 1+r.IntN(3))
			for range 150 {
				f.step(r)
				f.checkLive()
			}
			for i := range append(f.servers, f.servers[0]) {
				f.keeper(i % len(f.servers))
				await.Until(t, "a scrub without an error", func() bool { return f.prune(i%len(f.servers)) == nil })
			}
			f.checkClean()
		})
	}
}

// checkLive checks that a freshly loaded index has the same keys and leases as an up-to-date server.
func (f *fleet) checkLive() {
	f.t.Helper()
	if f.servers[0].divergedErr() != nil || f.servers[0].refresh(context.Background()) != nil {
		return
	}
	seen := f.servers[0].Index()
	ix, err := (&Store{log: f.mem.Open(), opts: f.servers[0].opts}).load(context.Background(), func([]mvcc.Freed) {})
	if err != nil {
		f.t.Fatal(err)
	}
	for k := range 6 {
		key := fmt.Sprint("k", k)
		if a, b := seen.Get(key, seen.Rev), ix.Get(key, ix.Rev); (a == nil) != (b == nil) {
			f.t.Fatalf("%s is served as %+v, and loaded as %+v", key, a, b)
		}
	}
	for id := range int64(4) {
		if a, b := seen.Lease(id), ix.Lease(id); (a == nil) != (b == nil) {
			f.t.Fatalf("lease %d is served as %+v, and loaded as %+v", id, a, b)
		}
	}
}

func (f *fleet) step(r *rand.Rand) {
	n := r.IntN(len(f.servers))
	s := f.servers[n]
	key := fmt.Sprint("k", r.IntN(6))
	switch r.IntN(14) {
	case 0, 1, 2, 3:
		s.must(put(key, fmt.Sprint(r.IntN(100))))
	case 4:
		s.must(&pb.DeleteRangeRequest{Key: []byte(key), RangeEnd: []byte{0}})
	case 5:
		id := int64(1 + r.IntN(3))
		for _, request := range []any{&pb.LeaseGrantRequest{ID: id, TTL: 60}, &mvcc.Renew{ID: id}, &pb.LeaseRevokeRequest{ID: id}}[r.IntN(3):] {
			_, _ = s.do(request) // the request may be refused
		}
	case 6:
		if ix, err := s.Linearizable(f.t.Context()); err == nil && ix.Rev > max(ix.Compact, 0) {
			_, _ = s.do(&pb.CompactionRequest{Revision: ix.Rev - r.Int64N(min(4, ix.Rev-max(ix.Compact, 0)))})
		}
	case 7, 8:
		_ = f.prune(n)
	case 9:
		if f.peers[n].Keeper() {
			s.log.Inject(memory.OpScrub, memory.Fault{Apply: r.IntN(2) == 0, Err: []error{drivers.ErrUncertain, errors.New("killed")}[r.IntN(2)]})
		}
		_ = f.prune(n)
	case 10:
		f.keeper(r.IntN(len(f.servers)+1) - 1)
	case 11:
		if len(f.servers) > 1 && r.IntN(3) == 0 {
			s.stop()
			f.servers, f.peers = slices.Delete(f.servers, n, n+1), slices.Delete(f.peers, n, n+1)
		}
	case 12:
		if len(f.servers) < 4 {
			f.join()
		}
	case 13:
		// Undo some scrubs, as a failover can. This test loses no appends, so undo only scrubs that came after the last append.
		f.mem.Unscrub(r.IntN(f.mem.Scrubs() + 1))
	}
}

// TestPruneCancelled: a cancelled Prune may already have removed entries from the index. Those entries must stay in the backlog.
// Otherwise they would remain in the log while newer entries are scrubbed.
func TestPruneCancelled(t *testing.T) {
	bothWays(t, func(t *testing.T, start starter) {
		for range 20 {
			s := start(t, memory.NewDatabase())
			for i := range 5 {
				s.must(put("k", fmt.Sprint(i)))
			}
			s.must(&pb.CompactionRequest{Revision: s.Index().Rev})
			s.must(put("j", "x"))
			hold, entered := make(chan struct{}), make(chan struct{})
			s.log.Inject(memory.OpReadIndex, memory.Fault{Entered: entered, Hold: hold})
			ctx, cancel := context.WithCancel(t.Context())
			gaveUp := make(chan error, 1)
			go func() { _, err := s.Prune(ctx, func(ctx context.Context) error { return ctx.Err() }); gaveUp <- err }()
			<-entered
			cancel()
			again := make(chan int, 1)
			go func() { again <- s.prune() }()
			runtime.Gosched()
			close(hold)
			if err := <-gaveUp; err != nil && !errors.Is(err, context.Canceled) {
				t.Error(err)
			}
			if n := <-again + s.prune(); n != 4 || s.mem.Bounds().Scrubbed != 4 {
				t.Fatalf("%d entries were scrubbed, up to %d", n, s.mem.Bounds().Scrubbed)
			}
			s.stop()
		}
	})
}

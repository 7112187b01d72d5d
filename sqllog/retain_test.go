package sqllog

import (
	"context"
	"fmt"
	"math/rand/v2"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/memory"
	"github.com/keelson-io/keelson/internal/testing/sweep"
	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

// retainingServer is a server with Options.Retain set. For the tests' checks, it records every entry that was ever in its log.
type retainingServer struct {
	*server
	t      *testing.T
	mem    *memory.Database
	change []func(*Options)
	ever   []drivers.Entry
	at     []time.Time // the append time of each recorded entry
}

const retained = 24 * time.Hour

func startRetaining(t *testing.T, mem *memory.Database, change ...func(*Options)) *retainingServer {
	k := &retainingServer{t: t, mem: mem, change: append([]func(*Options){func(o *Options) { o.Retain = retained }}, change...)}
	k.server = start(t, mem, k.change...)
	return k
}

func (k *retainingServer) restart() {
	k.stop()
	k.server = start(k.t, k.mem, k.change...)
}

// record copies the new entries of the log to k.ever.
func (k *retainingServer) record() {
	k.t.Helper()
	err := k.mem.Open().Scan(context.Background(), drivers.ScanOptions{After: int64(len(k.ever)), Values: true}, func(entries []drivers.Entry) error {
		for _, e := range entries {
			k.ever, k.at = append(k.ever, e), append(k.at, time.Now())
		}
		return nil
	})
	if err != nil || int64(len(k.ever)) != k.mem.Bounds().End.Position {
		k.t.Fatalf("recorded %d entries, want %d; scan error: %v", len(k.ever), k.mem.Bounds().End.Position, err)
	}
}

// check verifies the log after a Prune. Live entries must exist. A superseded entry must be scrubbed when its retention period ends.
// The parameters "early" and "late" say how long before or after that time the scrub may happen.
func (k *retainingServer) check(early, late time.Duration) {
	k.t.Helper()
	k.record()
	present := map[int64]bool{}
	err := k.mem.Open().Scan(context.Background(), drivers.ScanOptions{}, func(entries []drivers.Entry) error {
		for _, e := range entries {
			present[e.Position] = true
		}
		return nil
	})
	b := mvcc.NewIndex().Edit(false)
	if err == nil {
		err = b.Load(k.ever)
	}
	if err != nil {
		k.t.Fatal(err)
	}
	end := int64(len(k.ever))
	superseding := map[int64]int64{}
	for _, f := range b.TakeSuperseded(end) {
		superseding[f.Position] = f.By
	}
	for p := int64(1); p <= end; p++ {
		by, free := superseding[p]
		if !free {
			if !present[p] {
				k.t.Errorf("position %d is gone, and nothing has superseded it", p)
			}
			continue
		}
		switch age := time.Since(k.at[by-1]); {
		case age < retained-early && !present[p]:
			k.t.Errorf("position %d is gone, and was superseded %v ago, at %d", p, age, by)
		case age > retained+late && present[p] && p != end:
			k.t.Errorf("position %d is there, and was superseded %v ago, at %d", p, age, by)
		}
	}
	checkLog(k.t, k.mem)
}

// step sends a random request.
func (k *retainingServer) step(r *rand.Rand) {
	key := fmt.Sprint("k", r.IntN(6))
	switch r.IntN(8) {
	case 0:
		k.must(&pb.DeleteRangeRequest{Key: []byte("k0"), RangeEnd: []byte("k4")})
	case 1:
		k.must(&pb.DeleteRangeRequest{Key: []byte(key)})
	case 2:
		k.must(&mvcc.Barrier{})
	case 3:
		id := 1 + r.Int64N(3)
		if _, err := k.do(&pb.LeaseGrantRequest{ID: id, TTL: 60}); err != nil {
			k.must(&pb.LeaseRevokeRequest{ID: id})
		}
	default:
		k.must(put(key, fmt.Sprint(r.Int())))
	}
	if rev := k.Index().Rev; r.IntN(4) == 0 && rev-3 > k.Index().Compact {
		k.must(&pb.CompactionRequest{Revision: rev - r.Int64N(3)})
	}
	k.record()
}

// TestRetain: a superseded entry stays in the log for the retention period, and is then scrubbed.
func TestRetain(t *testing.T) {
	bothWays(t, func(t *testing.T, start starter) {
		for seed := range sweep.Count(uint64(6)) {
			simtime.Test(t, func(t *testing.T) {
				r := rand.New(rand.NewPCG(seed, 0))
				mem := memory.NewDatabase()
				k := &retainingServer{t: t, mem: mem, server: start(t, mem, func(o *Options) { o.Retain = retained })}
				for range 300 {
					k.step(r)
					time.Sleep(time.Duration(r.IntN(40)) * time.Minute)
					if due := k.Due(t.Context()); due || r.IntN(3) == 0 {
						k.prune()
						if k.Due(t.Context()) {
							t.Error("after Prune something is due")
						}
						k.check(0, time.Hour)
					}
				}
				for range 200 {
					time.Sleep(10 * time.Minute)
					if k.Due(t.Context()) {
						k.prune()
					}
				}
				k.check(0, 0)
				k.stop()
			})
		}
	})
}

// TestRetainRestarted: a restarted server derives the age of entries from the batch times, even if the clock has jumped.
func TestRetainRestarted(t *testing.T) {
	for _, jumps := range []bool{false, true} {
		for seed := range sweep.Count(uint64(6)) {
			simtime.Test(t, func(t *testing.T) {
				r := rand.New(rand.NewPCG(seed, 1))
				var jump time.Duration
				k := startRetaining(t, memory.NewDatabase(), func(o *Options) { o.Now = func() time.Time { return time.Now().Add(jump) } })
				early := time.Duration(0)
				for range 300 {
					k.step(r)
					time.Sleep(time.Duration(r.IntN(40)) * time.Minute)
					if jumps && r.IntN(30) == 0 {
						jump = []time.Duration{0, 365 * 24 * time.Hour, -time.Hour, 20 * time.Hour}[r.IntN(4)]
						early += retained / clockSteps
					}
					if r.IntN(40) == 0 {
						k.restart()
					}
					if k.Due(t.Context()) || r.IntN(3) == 0 {
						k.prune()
						late := 4 * time.Hour
						if jumps {
							late = 30 * 24 * time.Hour // longer than the test runs
						}
						k.check(early, late)
					}
				}
				for range 200 {
					time.Sleep(10 * time.Minute)
					if k.Due(t.Context()) {
						k.prune()
					}
				}
				k.check(early, 0)
				k.stop()
			})
		}
	}
}

// TestRetainIsInvisible: retained entries are not in the index, and clients see their revisions as compacted.
func TestRetainIsInvisible(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		k := startRetaining(t, memory.NewDatabase())
		plain := start(t, memory.NewDatabase())
		for _, s := range []*server{k.server, plain} {
			for i := range 20 {
				s.must(put(fmt.Sprint("k", i%3), fmt.Sprint(i)))
			}
			s.must(&pb.DeleteRangeRequest{Key: []byte("k1")})
			s.must(&pb.CompactionRequest{Revision: 22})
			s.prune()
		}
		same := func(s *server) {
			ix := s.Index()
			if keys, _ := ix.Prunable("", ix.Compact, 100); len(keys) > 0 || ix.Garbage() > 0 {
				t.Errorf("the index has superseded versions of %q, and %d other superseded entries", keys, ix.Garbage())
			}
			if want := plain.Index(); ix.Rev != want.Rev || ix.Compact != want.Compact || ix.Keys() != want.Keys() {
				t.Errorf("revision %d, compacted at %d, %d keys", ix.Rev, ix.Compact, ix.Keys())
			}
		}
		same(k.server)
		same(plain)
		for rev := int64(20); rev <= 22; rev++ {
			a, aerr := k.HashKV(t.Context(), rev)
			b, berr := plain.HashKV(t.Context(), rev)
			if a != b || fmt.Sprint(aerr) != fmt.Sprint(berr) {
				t.Errorf("revision %d: %v %v, want %v %v", rev, a, aerr, b, berr)
			}
		}
		k.restart()
		same(k.server)
		k.stop()
		plain.stop()
	})
}

// TestRetainNearQuota: near the quota, Prune scrubs the oldest quarter of the retained entries. During a NOSPACE alarm it goes on.
func TestRetainNearQuota(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		pressed := false
		var entries, bytes int64
		k := startRetaining(t, memory.NewDatabase(), func(o *Options) {
			o.Pressed = func(_ context.Context, needed func() (int64, int64)) bool {
				entries, bytes = needed()
				return pressed
			}
		})
		for i := range 101 {
			k.must(put("k", fmt.Sprint(i)))
		}
		k.must(&pb.CompactionRequest{Revision: k.Index().Rev})
		if n := k.prune(); n != 0 || k.Due(t.Context()) {
			t.Errorf("%d entries were scrubbed at once", n)
		}
		// The 100 retained entries each have the 1-byte key "k". Their values are "0" to "99": 10 of one byte, and 90 of two bytes.
		if got := k.RetentionStats(); got != (Kept{Entries: 100, Bytes: 100 + 10 + 2*90}) {
			t.Errorf("RetentionStats() = %+v, want 100 entries of 290 bytes", got)
		}
		pressed = true
		if n := k.prune(); n != 26 {
			t.Errorf("%d entries were scrubbed of 100, want a quarter", n)
		}
		// The callback needed() counts the 100 retained entries and the live entry. The live value is the string "100", which has 3 bytes.
		if entries != 101 || bytes != 101+10+2*90+3 {
			t.Errorf("%d entries of %d bytes are needed", entries, bytes)
		}
		pressed = false
		if n := k.prune(); n != 0 {
			t.Errorf("%d entries were scrubbed without need", n)
		}
		k.must(&pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, Alarm: pb.AlarmType_NOSPACE})
		if k.Due(t.Context()) || k.prune() != 0 {
			t.Error("the alarm has removed history, although there is room")
		}
		pressed = true
		if !k.Due(t.Context()) {
			t.Error("nothing is due")
		}
		if n := k.prune(); n != 74 {
			t.Errorf("%d entries were scrubbed, want the 74 left", n)
		}
		if got := k.RetentionStats(); got != (Kept{}) {
			t.Errorf("RetentionStats() = %+v, want all zero", got)
		}
		if k.Due(t.Context()) {
			t.Error("Due() = true with an empty queue")
		}
		k.stop()
	})
}

// TestRetainNearQuotaEvicted: near the quota, repeated Prunes scrub all retained entries, even those evicted from the queue.
func TestRetainNearQuotaEvicted(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		k := startRetaining(t, memory.NewDatabase(), func(o *Options) { o.Pressed = func(context.Context, func() (int64, int64)) bool { return true } })
		for i := range 400 {
			k.must(put("k", fmt.Sprint(i)))
		}
		k.must(&pb.CompactionRequest{Revision: k.Index().Rev})
		k.prune()
		left := k.RetentionStats().Entries
		for rounds := 0; left > 0; rounds++ {
			k.scrubber.backlog.queue.shrink(0) // evict all entries
			if !k.Due(t.Context()) || rounds == 400 {
				t.Fatalf("%d entries are kept after %d rounds, and nothing is due", left, rounds)
			}
			if k.prune() == 0 {
				t.Fatalf("nothing was scrubbed in round %d", rounds)
			}
			now := k.RetentionStats().Entries
			if now >= left {
				t.Fatalf("%d entries are kept after %d", now, left)
			}
			left = now
		}
		checkLog(t, k.mem)
		k.stop()
	})
}

// TestRetainSurveyed: an entry is counted once, even if Prune finds it both in the index and by rereading the log (a survey).
func TestRetainSurveyed(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		k := startRetaining(t, memory.NewDatabase())
		for i := range 100 {
			k.must(put("k", fmt.Sprint(i)))
		}
		k.must(&pb.CompactionRequest{Revision: k.Index().Rev})
		k.scrubber.backlog.complete = false
		k.prune()
		if got := k.RetentionStats().Entries; got != 99 || !k.scrubber.backlog.complete {
			t.Errorf("%d entries are kept of 99", got)
		}
		k.stop()
	})
}

// TestRetainCountsNonKeyEntries: entries that do not change a key are retained and counted too.
func TestRetainCountsNonKeyEntries(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		k := startRetaining(t, memory.NewDatabase())
		k.must(&pb.LeaseGrantRequest{ID: 1, TTL: 60})
		k.must(&mvcc.Barrier{})
		k.must(&pb.LeaseRevokeRequest{ID: 1})
		k.must(put("k", "a"))
		k.must(put("k", "b"))
		k.must(&pb.CompactionRequest{Revision: k.Index().Rev})
		k.prune()
		if got := k.RetentionStats(); got != (Kept{Entries: 4, Bytes: 2, Others: 3}) {
			t.Errorf("RetentionStats() = %+v, want Entries 4, Bytes 2, Others 3", got)
		}
		k.stop()
	})
}

// A driver that estimates its size learns of large entries only from Options.Pressed. So they must count, also after a restart.
func TestRetainWeighsProbes(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		var weight int64
		k := startRetaining(t, memory.NewDatabase(), func(o *Options) {
			o.Pressed = func(_ context.Context, needed func() (entries, bytes int64)) bool {
				_, weight = needed()
				return false
			}
		})
		for range 3 {
			assert.OK(t, k.Probe(t.Context()))
		}
		k.must(put("k", "v"))
		for range 2 {
			k.prune()
			weight = 0
			assert.Equal(t, k.Due(t.Context()), false)
			assert.Equal(t, k.RetentionStats(), Kept{Entries: 3, Bytes: 3 * probeRoom, Others: 3})
			assert.Equal(t, weight, 3*probeRoom+2)
			k.restart()
		}
		k.stop()
	})
}

// The method many fills the log with 20 live keys, a tombstone, and about 2000 retained entries.
func (k *retainingServer) many() {
	k.t.Helper()
	k.must(put("gone", "x"))
	k.must(&pb.DeleteRangeRequest{Key: []byte("gone")})
	for i := range 2000 {
		k.must(put(fmt.Sprint("k", i%20), fmt.Sprint(i)))
		if i%100 == 99 {
			k.must(&pb.CompactionRequest{Revision: k.Index().Rev})
		}
	}
	k.prune()
}

// When a server loads the log, most retained entries must stay out of the index, with or without Options.Retain. Prune must still scrub
// these entries when their retention period ends.
func TestLoadWithManyRetainedEntries(t *testing.T) {
	for _, retain := range []time.Duration{0, retained} {
		simtime.Test(t, func(t *testing.T) {
			k := startRetaining(t, memory.NewDatabase())
			k.many()
			k.stop()
			s := start(t, k.mem, func(o *Options) { o.Retain, o.loadAtOnce = retain, 50 })
			if n, _ := s.Index().Versions(); n > 20+100 {
				t.Errorf("retention %v: the index has %d versions", retain, n)
			}
			if waiting := s.scrubber.backlog.queue.all().Entries; waiting < 1900 || !s.scrubber.backlog.complete {
				t.Errorf("retention %v: the queue has %d entries, want a complete backlog of at least 1900", retain, waiting)
			}
			if retain > 0 {
				time.Sleep(2 * retained)
				s.must(put("k0", "x"))
			}
			s.prune()
			left := 0
			err := k.mem.Open().Scan(t.Context(), drivers.ScanOptions{}, func(entries []drivers.Entry) error {
				left += len(entries)
				return nil
			})
			if err != nil || left > 30 {
				t.Errorf("retention %v: %d entries are left: %v", retain, left, err)
			}
			checkLog(t, k.mem)
			s.stop()
		})
	}
}

// TestScrubOrderAfterEviction checks that an old version of a key is scrubbed before the key's newer versions and its tombstone. This
// must hold even if the scrub queue has dropped the old version from memory.
func TestScrubOrderAfterEviction(t *testing.T) {
	for _, retain := range []time.Duration{0, retained} {
		simtime.Test(t, func(t *testing.T) {
			k := startRetaining(t, memory.NewDatabase())
			k.many()
			k.must(put("victim", "1"))
			k.must(put("victim", "2"))
			k.must(&pb.CompactionRequest{Revision: k.Index().Rev})
			for i := range 200 {
				k.must(put(fmt.Sprint("k", i%20), fmt.Sprint(i)))
			}
			k.must(&pb.DeleteRangeRequest{Key: []byte("victim")})
			k.must(put("k0", "x"))
			k.must(&pb.CompactionRequest{Revision: k.Index().Rev})
			k.stop()
			s := start(t, k.mem, func(o *Options) { o.Retain, o.loadAtOnce, o.maxQueueBytes = retain, 300, 2000 })
			ix, known := s.Index(), s.scrubber.backlog.queue.inMemory.Entries
			free, _ := ix.Prunable("victim", ix.Compact, 1)
			if known == 0 || known > 1000 || retain == 0 && len(free) != 1 {
				t.Fatalf("retention %v: bad setup: %d queued entries in memory, prunable keys %q", retain, known, free)
			}
			if retain > 0 {
				time.Sleep(2 * retained)
				s.must(put("k0", "y"))
			}
			// The server may be killed whenever Prune pauses, so the log must be valid at each pause.
			_, err := s.Prune(t.Context(), func(context.Context) error {
				checkLog(t, k.mem)
				other := start(t, k.mem)
				defer other.stop()
				if v := other.Index().Get("victim", other.Index().Rev); v != nil {
					return fmt.Errorf("a deleted key is there again: %+v", v)
				}
				return nil
			})
			if err != nil {
				t.Errorf("retention %v: Prune returned %v, want nil", retain, err)
			}
			s.stop()
		})
	}
}

// TestReloadWithManyRetainedEntries checks that, after a reload, Prune still scrubs older entries before newer ones. A reload keeps
// most retained entries out of the index, so Prune must find them in the log.
func TestReloadWithManyRetainedEntries(t *testing.T) {
	for _, retain := range []time.Duration{0, retained} {
		for _, during := range []bool{false, true} {
			simtime.Test(t, func(t *testing.T) { reloadMuchKept(t, retain, during) })
		}
	}
}

// reloadMuchKept forces a reload, either before a Prune or after the Prune has checked its backlog.
func reloadMuchKept(t *testing.T, retain time.Duration, during bool) {
	mem := memory.NewDatabase()
	mine, others := &peers{keeper: true}, &peers{}
	k := startRetaining(t, mem, func(o *Options) { o.Peers = others })
	reloads := 0
	s := start(t, mem, func(o *Options) {
		o.Retain, o.loadAtOnce, o.Peers = retain, 50, mine
		on(Reloaded, func(Update) { reloads++ })(o)
	})
	s.must(put("a", "x"))
	s.must(put("a", "y"))
	s.must(&pb.CompactionRequest{Revision: s.Index().Rev})
	// The other server scrubs entries that s has not seen yet, and then writes and retains more entries.
	behind := func() {
		others.keeper = true
		k.many()
		time.Sleep(time.Hour)
		k.Due(t.Context())
		time.Sleep(2 * retained)
		k.must(put("k0", "x"))
		k.prune()
		others.keeper = false
		k.must(&pb.LeaseGrantRequest{ID: 7, TTL: 60})
		k.must(&mvcc.Renew{ID: 7})
		k.many()
		if err := s.refresh(t.Context()); err != nil {
			t.Fatal(err)
		}
		if n, _ := s.Index().Versions(); n > 20+150 {
			t.Errorf("retention %v, during %v: the index has %d versions", retain, during, n)
		}
		// Delete a lease and keys whose older versions are in the log but not in the index. They must stay deleted after the scrub.
		s.must(&pb.LeaseRevokeRequest{ID: 7})
		s.must(&pb.DeleteRangeRequest{Key: []byte("k3"), RangeEnd: []byte("k6")})
		s.must(&pb.CompactionRequest{Revision: s.Index().Rev})
	}
	met := false
	pause := func(context.Context) error {
		if during && !met {
			met = true
			behind()
		}
		return nil
	}
	if !during {
		behind()
	}
	for range 3 {
		if _, err := s.Prune(t.Context(), pause); err != nil {
			t.Fatal(err)
		}
		time.Sleep(2 * retained)
		s.must(put("k0", "y"))
		s.Due(t.Context())
	}
	if met != during || reloads != 1 {
		t.Errorf("got %d reloads, want 1", reloads)
	}
	// A new server must not see deleted keys or revoked leases.
	fresh := start(t, mem)
	if got := fresh.get("gone") + fresh.get("k3") + fresh.get("k4") + fresh.get("k5"); got != "" || fresh.Index().Lease(7) != nil {
		t.Errorf("keys that were deleted are %q again, and the lease is %v", got, fresh.Index().Lease(7))
	}
	fresh.checkSame(s)
	f := &fleet{t: t, mem: mem}
	if left := len(f.superseded(mem.Bounds().End.Position)); left > 10 {
		t.Errorf("%d superseded entries are left", left)
	}
	checkLog(t, mem)
	fresh.stop()
	s.stop()
	k.stop()
}

// TestRetainKeeperChanges: a server that takes over the scrubbing finds all superseded entries, both those to
// retain and those to delete now.
func TestRetainKeeperChanges(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		mem := memory.NewDatabase()
		all := []*peers{new(peers), new(peers)}
		k := startRetaining(t, mem, func(o *Options) { o.Peers = all[0] })
		other := start(t, mem, k.change[0], func(o *Options) { o.Peers = all[1] })
		r := rand.New(rand.NewPCG(1, 2))
		for i := range 400 {
			all[0].keeper, all[1].keeper = i/50%2 == 0, i/50%2 == 1
			k.step(r)
			time.Sleep(20 * time.Minute)
			for _, s := range []*server{k.server, other} {
				if err := s.refresh(t.Context()); err != nil {
					t.Fatal(err)
				}
				if s.Due(t.Context()) || r.IntN(4) == 0 {
					s.prune()
				}
			}
		}
		all[0].keeper, all[1].keeper = true, false
		k.prune()
		k.check(0, time.Hour)
		other.stop()
		k.stop()
	})
}

// TestRetainEvicted: entries evicted from the scrub queue are found again when their retention ends.
func TestRetainEvicted(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		k := startRetaining(t, memory.NewDatabase())
		for i := range 300 {
			k.must(put(fmt.Sprint("k", i%7), fmt.Sprint(i)))
			time.Sleep(time.Minute)
			k.Due(t.Context())
			if i%30 == 29 {
				k.must(&pb.CompactionRequest{Revision: k.Index().Rev})
				k.prune()
			}
			k.record()
		}
		k.scrubber.backlog.queue.shrink(100)
		if n := k.scrubber.backlog.queue.inMemory.Entries; n == 0 || n > 100 {
			t.Fatalf("%d of 300 entries are in memory, want 1 to 100", n)
		}
		for range 40 {
			time.Sleep(time.Hour)
			if k.Due(t.Context()) {
				k.prune()
				k.check(0, 2*time.Hour)
			}
		}
		k.check(0, 0)
		k.stop()
	})
}

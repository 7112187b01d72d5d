package compact

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/simtime"
	"github.com/keelson-io/keelson/test/kit/testlog"
)

// fakeStore compacts an index without a log, and simulates Prune.
type fakeStore struct {
	mu       sync.Mutex
	ix       *mvcc.Index
	start    time.Time
	asked    []compaction
	prunes   []time.Duration // the start time of each Prune
	refuse   error           // the error that compactions return
	slices   int             // the number of steps that each Prune takes
	work     time.Duration   // the duration of one step
	pruneErr error
	pruning  chan struct{} // a lock for Prune; waiting on a real Mutex would stop the synctest clock
}

type compaction struct {
	at  time.Duration
	rev int64
}

func newStore() *fakeStore {
	return &fakeStore{ix: mvcc.NewIndex(), start: time.Now(), pruning: make(chan struct{}, 1)}
}

func (s *fakeStore) Index() *mvcc.Index {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.ix
}

func (s *fakeStore) Do(_ context.Context, request any, _ int) (any, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if r, ok := request.(*pb.CompactionRequest); ok {
		s.asked = append(s.asked, compaction{time.Since(s.start), r.Revision})
		if s.refuse != nil {
			return nil, s.refuse
		}
	}
	b, results := mvcc.Evaluate(s.ix, mvcc.Env{}, []any{request})
	end := s.ix.End
	end.Position += int64(len(b.Entries()))
	s.ix = b.Index(end)
	return results[0].Response, results[0].Err
}

func (s *fakeStore) Prune(ctx context.Context, pause func(context.Context) error) (removed int, err error) {
	s.pruning <- struct{}{}
	defer func() { <-s.pruning }()
	s.mu.Lock()
	s.prunes = append(s.prunes, time.Since(s.start))
	n, work, err := s.slices, s.work, s.pruneErr
	s.mu.Unlock()
	for ; err == nil && removed < n; removed++ {
		time.Sleep(work)
		err = pause(ctx)
	}
	return removed, err
}

func (s *fakeStore) refuseWith(err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.refuse = err
}

func (s *fakeStore) failPrunes(err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.pruneErr = err
}

// seen returns the compactions requested so far.
func (s *fakeStore) seen() []compaction {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Clone(s.asked)
}

func (s *fakeStore) pruned() []time.Duration {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Clone(s.prunes)
}

func (s *fakeStore) put(t *testing.T) {
	t.Helper()
	if _, err := s.Do(t.Context(), &pb.PutRequest{Key: []byte("k"), Value: []byte("v")}, 0); err != nil {
		t.Error(err)
	}
}

// running runs a compactor while fn runs, in a new synctest bubble.
func running(t *testing.T, opts Options, fn func(*testing.T, *fakeStore, *Compactor)) {
	t.Helper()
	simtime.Test(t, func(t *testing.T) {
		store := newStore()
		opts.Store, opts.Logger = store, slog.New(slog.NewTextHandler(io.Discard, nil))
		c := New(opts)
		ctx, cancel := context.WithCancel(t.Context())
		done := make(chan error)
		go func() { done <- c.Run(ctx) }()
		synctest.Wait()
		fn(t, store, c)
		cancel()
		if err := <-done; err != nil {
			t.Errorf("Run: %v", err)
		}
	})
}

// writeEvery puts a key n times, once in the middle of each interval of length d.
func writeEvery(t *testing.T, s *fakeStore, d time.Duration, n int) {
	t.Helper()
	for range n {
		time.Sleep(d / 2)
		s.put(t)
		time.Sleep(d - d/2)
	}
	synctest.Wait()
}

// TestPeriodic checks that periodic compactions follow etcd's schedule.
// The first compaction comes after one period, and compacts to the revision that was current when Run started.
// Later compactions come once per period, or once per hour if the period is longer than an hour.
func TestPeriodic(t *testing.T) {
	for _, period := range []time.Duration{5 * time.Second, 10 * time.Minute, time.Hour, 3 * time.Hour} {
		t.Run(period.String(), func(t *testing.T) {
			running(t, Options{Mode: Periodic, Period: period}, func(t *testing.T, s *fakeStore, _ *Compactor) {
				s.put(t) // creates revision 2
				interval := min(period, time.Hour)
				writeEvery(t, s, interval/10, 10*int(period/interval)+30)
				var want []compaction
				for i := range int64(4) {
					want = append(want, compaction{period + time.Duration(i)*interval, 2 + 10*i})
				}
				want[0].rev = 1 // Run started before the first put
				if got := s.seen(); !slices.Equal(got, want) {
					t.Errorf("compacted %v, want %v", got, want)
				}
			})
		})
	}
}

// TestPeriodicTriesAgain: a failed compaction is retried after a tenth of the interval, as in etcd.
func TestPeriodicTriesAgain(t *testing.T) {
	running(t, Options{Mode: Periodic, Period: time.Hour}, func(t *testing.T, s *fakeStore, _ *Compactor) {
		s.refuseWith(errors.New("storage fails"))
		writeEvery(t, s, 6*time.Minute, 22)
		s.refuseWith(nil)
		writeEvery(t, s, 6*time.Minute, 10)
		var failed, want []time.Duration
		for _, c := range s.seen() {
			failed = append(failed, c.at)
		}
		for i := range 14 { // 13 failures and one success
			want = append(want, time.Hour+time.Duration(i)*6*time.Minute)
		}
		if !slices.Equal(failed, want) {
			t.Errorf("tried at %v, want %v", failed, want)
		}
		if c := s.Index().Compact; c < 13 {
			t.Errorf("compacted to %d, want at least 13", c)
		}
	})
}

// TestRevisionMode: every five minutes, all but the newest revisions are compacted.
func TestRevisionMode(t *testing.T) {
	running(t, Options{Mode: Revision, Revisions: 100}, func(t *testing.T, s *fakeStore, _ *Compactor) {
		writeEvery(t, s, 5*time.Minute/50, 50) // revision 51: too few to compact
		writeEvery(t, s, 5*time.Minute/80, 80) // revision 131
		time.Sleep(20 * time.Minute)           // no writes, so no further compaction
		want := []compaction{{10 * time.Minute, 31}}
		if got := s.seen(); !slices.Equal(got, want) {
			t.Errorf("compacted %v, want %v", got, want)
		}
	})
}

// TestRevisionModeTriesAgain: a failed compaction is retried within five minutes.
func TestRevisionModeTriesAgain(t *testing.T) {
	running(t, Options{Mode: Revision, Revisions: 10}, func(t *testing.T, s *fakeStore, _ *Compactor) {
		s.refuseWith(errors.New("storage fails"))
		writeEvery(t, s, 6*time.Minute/30, 30)
		if len(s.seen()) == 0 {
			t.Fatal("nothing was tried")
		}
		s.refuseWith(nil)
		synctest.Sleep(5 * time.Minute)
		if c := s.Index().Compact; c != 21 {
			t.Errorf("compacted to %d, want 21", c)
		}
	})
}

// TestNoRetention: without a retention setting, there is no automatic compaction. The compactor still scrubs after a client's compaction.
func TestNoRetention(t *testing.T) {
	for _, mode := range []Mode{Periodic, Revision} {
		running(t, Options{Mode: mode}, func(t *testing.T, s *fakeStore, c *Compactor) {
			writeEvery(t, s, time.Hour, 30)
			if got := s.seen(); len(got) > 0 {
				t.Errorf("mode %s: got compactions %v, want none", mode, got)
			}
			before := len(s.pruned())
			c.Compacted()
			synctest.Wait()
			if n := len(s.pruned()) - before; n != 1 {
				t.Errorf("%s: scrubbed %d times after a client's compaction", mode, n)
			}
		})
	}
}

// TestScrubAtStartup: the compactor scrubs at startup, to finish work that a crash interrupted.
func TestScrubAtStartup(t *testing.T) {
	running(t, Options{}, func(t *testing.T, s *fakeStore, _ *Compactor) {
		if got := s.pruned(); !slices.Equal(got, []time.Duration{0}) {
			t.Errorf("scrubbed at %v, want once at startup", got)
		}
	})
}

// TestScrubIsTriedAgain: a failed scrub is retried until it succeeds.
func TestScrubIsTriedAgain(t *testing.T) {
	running(t, Options{}, func(t *testing.T, s *fakeStore, c *Compactor) {
		s.failPrunes(errors.New("storage fails"))
		c.Compacted()
		synctest.Wait()
		n := len(s.pruned())
		time.Sleep(3*retryEvery + time.Second)
		if got := len(s.pruned()) - n; got != 3 {
			t.Errorf("got %d retries, want 3", got)
		}
		s.failPrunes(nil)
		time.Sleep(retryEvery)
		n = len(s.pruned())
		time.Sleep(time.Hour)
		if got := len(s.pruned()) - n; got != 0 {
			t.Errorf("scrubbed %d times with nothing to free", got)
		}
	})
}

// TestScrubIsPaced: a scrub pauses between its steps, so that it is busy for at most 25% of the time.
func TestScrubIsPaced(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		s := newStore()
		s.slices, s.work = 10, time.Second
		c := New(Options{Store: s, Logger: slog.New(slog.NewTextHandler(io.Discard, nil))})
		if !c.scrub(t.Context()) {
			t.Error("scrub failed")
		}
		if took := time.Since(s.start); took != 40*time.Second {
			t.Errorf("10 s of work took %v", took)
		}
	})
}

// TestFinishHurries: a running scrub stops pausing while Finish waits for it.
func TestFinishHurries(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		s := newStore()
		s.slices, s.work = 100, time.Second
		c := New(Options{Store: s, Logger: slog.New(slog.NewTextHandler(io.Discard, nil))})
		var scrub sync.WaitGroup
		scrub.Go(func() { c.scrub(context.Background()) })
		time.Sleep(40*time.Second + 500*time.Millisecond) // wake up during the scrub's 11th step
		if err := c.Finish(t.Context()); err != nil {
			t.Error(err)
		}
		// Expect the 40 s that have passed, 90 s for the rest of the scrub without pauses, and 100 s for Finish's own Prune.
		if took := time.Since(s.start); took != (40+90+100)*time.Second {
			t.Errorf("Finish was done after %v", took)
		}
		scrub.Wait()
		if c.scrub(t.Context()); time.Since(s.start) != (40+90+100+400)*time.Second {
			t.Errorf("the scrub after Finish ended at %v, want it paced again", time.Since(s.start))
		}
	})
}

// A step that has waited for the database or for another server is followed by a long pause. Finish does not wait for its end.
func TestFinishEndsPause(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		s := newStore()
		s.slices, s.work = 1, 10*time.Second
		c := New(Options{Store: s, Logger: slog.New(slog.DiscardHandler)})
		go c.scrub(t.Context())
		time.Sleep(s.work + time.Second)
		began := time.Now()
		if err := c.Finish(t.Context()); err != nil || time.Since(began) != s.work {
			t.Errorf("Finish returned %v after %v, want nil after its own step of %v", err, time.Since(began), s.work)
		}
	})
}

func TestFinishEndsWithContext(t *testing.T) {
	s := newStore()
	s.slices = 1
	c := New(Options{Store: s})
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	if err := c.Finish(ctx); !errors.Is(err, context.Canceled) {
		t.Error(err)
	}
}

// TestRunEndsDuringPause: Run returns at once if its context ends during a pause.
func TestRunEndsDuringPause(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		s := newStore()
		s.slices, s.work = 1, time.Hour
		c := New(Options{Store: s, Logger: slog.New(slog.NewTextHandler(io.Discard, nil))})
		ctx, cancel := context.WithTimeout(t.Context(), time.Hour+time.Minute)
		defer cancel()
		if err := c.Run(ctx); err != nil || time.Since(s.start) != time.Hour+time.Minute {
			t.Errorf("Run returned %v after %v, want nil after 1h1m", err, time.Since(s.start))
		}
	})
}

// TestHistory compares history.before with a search through all samples.
func TestHistory(t *testing.T) {
	for _, every := range []time.Duration{time.Second, 7 * time.Second, time.Minute} {
		t.Run(fmt.Sprint(every), func(t *testing.T) {
			start := time.Unix(1000, 0)
			h := history{period: time.Minute}
			for i := range int64(200) {
				now := start.Add(time.Duration(i) * every)
				h.add(now, 100+i)
				want := int64(0)
				for j := range i + 1 {
					if !start.Add(time.Duration(j) * every).After(now.Add(-time.Minute)) {
						want = 100 + j
					}
				}
				if i%3 == 0 { // skip every third call of h.before; later results must still be correct
					continue
				}
				if got := h.before(now); got != want {
					t.Fatalf("sample %d: %d, want %d", i, got, want)
				}
				if most := int(time.Minute/every) + 3; len(h.seen) > most {
					t.Fatalf("sample %d: %d are remembered", i, len(h.seen))
				}
			}
		})
	}
}

// TestScrubWhenDue: the compactor calls Options.Due at intervals of Options.DueEvery, and scrubs when the result is true.
func TestScrubWhenDue(t *testing.T) {
	var asked atomic.Int32
	var due atomic.Bool
	running(t, Options{DueEvery: 10 * time.Second, Due: func(context.Context) bool { asked.Add(1); return due.Load() }}, func(t *testing.T, s *fakeStore, _ *Compactor) {
		before := len(s.pruned())
		time.Sleep(time.Minute + time.Second)
		if n := len(s.pruned()) - before; n != 0 || asked.Load() != 6 {
			t.Errorf("scrubbed %d times with nothing due, asked %d times", n, asked.Load())
		}
		due.Store(true)
		time.Sleep(10 * time.Second)
		if n := len(s.pruned()) - before; n != 1 {
			t.Errorf("scrubbed %d times after Due returned true, want 1", n)
		}
	})
}

// If many entries are obsolete, the compactor scrubs at its next check. If only a few are, it waits until obsoleteWait has passed.
func TestScrubObsoleteEntries(t *testing.T) {
	for entries, want := range map[int]time.Duration{1: obsoleteWait, manyObsolete: garbageEvery} {
		running(t, Options{}, func(t *testing.T, s *fakeStore, _ *Compactor) {
			for range entries {
				if _, err := s.Do(t.Context(), &mvcc.Barrier{}, 0); err != nil {
					t.Fatal(err)
				}
			}
			time.Sleep(want + time.Second)
			if got := s.pruned(); !slices.Equal(got, []time.Duration{0, want}) {
				t.Errorf("%d obsolete entries: scrubs at %v, want one at the start and one at %v", entries, got, want)
			}
		})
	}
}

// With RevisionAt, a store that runs only briefly is compacted too.
func TestCompactsAtStart(t *testing.T) {
	for mode, want := range map[Mode]int64{Periodic: 4, Revision: 8} {
		simtime.Test(t, func(t *testing.T) {
			s := newStore()
			for range 10 {
				s.put(t)
			}
			c := New(Options{
				Store: s, Logger: slog.New(slog.DiscardHandler), Mode: mode, Period: time.Hour, Revisions: 3,
				RevisionAt: func(_ context.Context, at time.Time) (int64, error) {
					return int64(time.Since(at) / (15 * time.Minute)), nil
				},
			})
			go c.Run(t.Context())
			synctest.Wait()
			if got := s.Index().Compact; got != want {
				t.Errorf("mode %s has compacted at %d, want %d", mode, got, want)
			}
		})
	}
}

// A standby and a fenced source leave compactions to the other store.
func TestNoCompactionDuringAMove(t *testing.T) {
	following := mvcc.Standby{Phase: mvcc.Following}
	put := &pb.PutRequest{Key: []byte("k")}
	for _, requests := range [][]any{
		{&mvcc.Mirror{Next: &following}, &mvcc.Mirror{Expect: following, Changes: []mvcc.Event{{Version: mvcc.Version{Main: 2}}}}},
		{put, put, put, &pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, Alarm: pb.AlarmType_CORRUPT, MemberID: following.Fence()}},
	} {
		running(t, Options{Mode: Periodic, Period: time.Minute}, func(t *testing.T, s *fakeStore, _ *Compactor) {
			for _, r := range requests {
				if _, err := s.Do(t.Context(), r, 0); err != nil {
					t.Fatal(err)
				}
			}
			time.Sleep(time.Hour)
			if got := s.seen(); len(got) > 0 {
				t.Errorf("compacted %v", got)
			}
		})
	}
}

// A compaction at the start needs both RevisionAt and a retention in the field that the mode uses.
func TestNoCompactionAtStart(t *testing.T) {
	revisionAt := func(context.Context, time.Time) (int64, error) { return 4, nil }
	for name, opts := range map[string]Options{
		"no RevisionAt":                {Mode: Revision, Revisions: 3},
		"no period":                    {Mode: Periodic, Revisions: 3, RevisionAt: revisionAt},
		"a period, but the other mode": {Mode: Revision, Period: time.Hour, RevisionAt: revisionAt},
	} {
		simtime.Test(t, func(t *testing.T) {
			s := newStore()
			for range 10 {
				s.put(t)
			}
			opts.Store, opts.Logger = s, slog.New(slog.DiscardHandler)
			go New(opts).Run(t.Context())
			synctest.Wait()
			if got := s.seen(); len(got) > 0 {
				t.Errorf("%s: compacted %v", name, got)
			}
		})
	}
}

// The operator is warned of a failed compaction. A shutdown is no failure, and neither is a client that has compacted first.
func TestWarnsOfFailedCompaction(t *testing.T) {
	broken := errors.New("storage fails")
	for name, c := range map[string]struct {
		lookup, compaction error
		stopping, warns    bool
	}{
		"RevisionAt fails":               {lookup: broken, warns: true},
		"the compaction fails":           {compaction: broken, warns: true},
		"a client was first":             {compaction: mvcc.ErrCompacted},
		"shutdown during RevisionAt":     {lookup: context.Canceled, stopping: true},
		"shutdown during the compaction": {compaction: context.Canceled, stopping: true},
	} {
		simtime.Test(t, func(t *testing.T) {
			s, log := newStore(), new(testlog.Log)
			s.put(t)
			s.refuseWith(c.compaction)
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			defer cancel()
			revisionAt := func(context.Context, time.Time) (int64, error) {
				if c.stopping {
					cancel()
				}
				return 2, c.lookup
			}
			assert.OK(t, New(Options{Store: s, Logger: log.Logger(), Mode: Periodic, Period: time.Hour, RevisionAt: revisionAt}).Run(ctx))
			if warned := log.Has("automatic compaction failed") == nil; warned != c.warns {
				t.Errorf("%s: the log is %q", name, log)
			}
		})
	}
}

// A shutdown waits only for the current step of a scrub.
func TestScrubEndsWithContext(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		s := newStore()
		s.slices, s.work = 10, time.Minute
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		assert.OK(t, New(Options{Store: s, Logger: slog.New(slog.DiscardHandler)}).Run(ctx))
		assert.Equal(t, time.Since(s.start), s.work)
	})
}

func TestScrubIsLoggedOnlyIfItRemovesEntries(t *testing.T) {
	for removed, logged := range map[int]bool{0: false, 1: true} {
		s, log := newStore(), new(testlog.Log)
		s.slices = removed
		simtime.Test(t, func(t *testing.T) { New(Options{Store: s, Logger: log.Logger()}).scrub(t.Context()) })
		assert.Equal(t, log.Has(fmt.Sprintf(`"scrubbed the log" entries=%d`, removed)) == nil, logged)
	}
}

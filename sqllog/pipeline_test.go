package sqllog

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/memory"
	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

// Flights are invisible, and land in their order even if the acknowledgements come in another.
func TestFlightsLandInOrder(t *testing.T) {
	onFar(t, func(t *testing.T, s farServer) {
		a, b := s.fly(put("k", "a")), s.fly(put("k", "b"))
		s.beginGet("k").wantFound("")
		slow := a.arrive()
		b.complete()
		a.wantWaiting()
		b.wantWaiting()
		s.wantWritten()
		a.answer(slow)
		a.want(nil)
		b.want(nil)
		s.wantWritten("a", "b")
	})
}

// A failed compare or an error that has seen a flight holds only if that flight lands.
func TestFlightSeenByRefusals(t *testing.T) {
	t.Run("the flight lands", func(t *testing.T) {
		onFar(t, func(t *testing.T, s farServer) {
			a, second := s.fly(put("k", "a")), s.ask(create("k", "b"))
			second.wantWaiting()
			a.complete()
			second.wantFound("a")
		})
	})
	t.Run("the flight is lost", func(t *testing.T) {
		onFar(t, func(t *testing.T, s farServer) {
			a, grant := s.fly(put("k", "a")), s.fly(&pb.LeaseGrantRequest{ID: 7, TTL: 60})
			second, secondGrant := s.ask(create("k", "b")), s.ask(&pb.LeaseGrantRequest{ID: 7, TTL: 60})
			s.log.Inject(memory.OpReadIndex, memory.Fault{Err: drivers.ErrNoQuorum})
			a.answer(drivers.ErrUncertain)
			grant.answer(drivers.ErrUncertain)
			second.wantFound("")
			secondGrant.want(nil)
			s.wantWritten("b")
		})
	})
}

// Another server deletes a key while the acknowledgement of its put is on the way. A later create must succeed.
func TestFlightWithSlowAcknowledgement(t *testing.T) {
	onFar(t, func(t *testing.T, s farServer) {
		a := s.fly(put("k", "a"))
		slow := a.arrive()
		foreign(t, s.mem, deleting("k"))
		second := s.ask(create("k", "b"))
		later := s.fly(put("j", "c")) // ends at the same position as the delete
		a.answer(slow)
		a.want(nil)
		later.complete()
		second.wantFound("")
		s.wantWritten("a", "", "b", "c")
	})
}

// A slow ReadIndex may see a later flight. That is no conflict.
func TestFlightOvertakesReadIndex(t *testing.T) {
	onFar(t, func(t *testing.T, s farServer) {
		s.fly(put("k", "a")).complete()
		slow := make(chan struct{})
		s.log.Inject(memory.OpReadIndex, memory.Fault{Hold: slow})
		second := s.ask(create("k", "b"))
		s.fly(put("k", "c")).complete()
		close(slow)
		second.wantFound("a")
	})
}

// An end before the published one means that the log has lost entries.
func TestFlightOnRewoundLog(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		s := startFar(t, memory.NewDatabase())
		s.fly(put("j", "a")).complete()
		kept := s.Index().End.Position
		s.fly(put("k", "b")).complete()
		if err := s.mem.Rewind(kept); err != nil {
			t.Fatal(err)
		}
		s.ask(create("k", "c")).want(drivers.ErrDiverged)
	})
}

// Compares see the values in flight. Those values are forgotten if another server takes their positions.
func TestFlightValues(t *testing.T) {
	for _, lands := range []bool{true, false} {
		t.Run(fmt.Sprint("lands=", lands), func(t *testing.T) {
			onFar(t, func(t *testing.T, s farServer) {
				s.fly(put("k2", "same")).complete()
				a := s.fly(create("k1", "same"))
				s.ask(create("k1", "no entries"))
				b, c := s.fly(put("j", "other")), s.fly(put("k3", "same"))
				all := valueIs("k1", "same")
				all.RangeEnd = []byte("k4")
				txn := s.fly(&pb.TxnRequest{Compare: []*pb.Compare{all, valueIs("j", "other")}, Success: create("l", "v").Success})
				if !lands {
					foreign(t, s.mem, put("k1", "theirs"))
				}
				for _, p := range []*pending{a, b, c, txn} {
					p.complete()
				}
				if got := txn.want(nil).(*pb.TxnResponse).Succeeded; got != lands {
					t.Errorf("the compare is %v, want %v", got, lands)
				}
			})
		})
	}
}

// Of three flights, a prefix is in the log. Each request is done once, or its outcome stays unknown.
func TestFlightsFail(t *testing.T) {
	unknown, conflict := drivers.ErrUncertain, drivers.ErrConflict
	for name, c := range map[string]struct {
		arrived        int
		outcomes, want [3]error
		unreadable     bool // the search for the batches fails
		written        string
	}{
		"none arrived":        {outcomes: [3]error{unknown, unknown, unknown}, written: "x a b c d"},
		"one arrived":         {arrived: 1, outcomes: [3]error{unknown, unknown, unknown}, written: "a x b c d"},
		"two arrived":         {arrived: 2, outcomes: [3]error{nil, unknown, conflict}, written: "a b x c d"},
		"all arrived":         {arrived: 3, outcomes: [3]error{unknown, unknown, unknown}, written: "a b c x d"},
		"success after doubt": {arrived: 3, outcomes: [3]error{unknown, nil, nil}, written: "a b c x d"},
		"refused":             {arrived: 1, outcomes: [3]error{nil, drivers.ErrNoSpace, conflict}, written: "a x b c d"},
		"unreadable": {
			arrived: 1, outcomes: [3]error{unknown, unknown, conflict}, unreadable: true, want: [3]error{unknown, unknown, nil}, written: "a x c d",
		},
	} {
		t.Run(name, func(t *testing.T) {
			onFar(t, func(t *testing.T, s farServer) {
				flights := []*pending{s.fly(put("k", "a")), s.fly(put("k", "b")), s.fly(put("k", "c"))}
				for _, f := range flights[:c.arrived] {
					if err := f.arrive(); err != nil {
						t.Fatal(err)
					}
				}
				foreign(t, s.mem, put("k", "x"))
				if c.unreadable {
					s.log.Inject(memory.OpReadIndex, memory.Fault{Err: errors.New("no connection")})
				}
				flights[0].answer(c.outcomes[0])
				flights[1].answer(c.outcomes[1])
				queued := s.ask(put("k", "d"))
				s.wantSent(0)
				flights[2].answer(c.outcomes[2])
				if c.arrived == len(flights) { // there is no retry that the queued request could join
					s.nextBatch().complete()
				}
				for i, f := range flights {
					f.want(c.want[i])
				}
				queued.want(nil)
				s.wantWritten(strings.Fields(c.written)...)
			})
		})
	}
}

// The outcomes stay unknown if the log is scrubbed before the server can look for the batches.
func TestFlightsScrubbed(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		s := startFar(t, memory.NewDatabase())
		a, b := s.fly(put("k", "a")), s.fly(put("k", "b"))
		if err := errors.Join(a.arrive(), b.arrive()); err != nil {
			t.Fatal(err)
		}
		other := start(t, s.mem)
		other.must(put("k", "theirs"))
		overtake(other)
		a.answer(drivers.ErrUncertain)
		b.answer(drivers.ErrUncertain)
		a.want(drivers.ErrUncertain)
		b.want(drivers.ErrUncertain)
		s.beginGet("k").wantFound("theirs")
	})
}

// The bytes of entries count, and so do those of requests that append nothing.
func TestFlightsAreBoundedInBytes(t *testing.T) {
	onFar(t, func(t *testing.T, s farServer) {
		for range 3 {
			a := s.fly(put("k", strings.Repeat("a", 600)))
			s.begin(func() (any, error) { return s.Do(t.Context(), create("k", "b"), 600) })
			queued := s.ask(put("k", "c"))
			s.wantSent(0)
			a.complete()
			s.nextBatch().complete()
			queued.want(nil)
		}
	}, func(o *Options) { o.MaxBatchBytes = 1000 })
}

func TestFlightsKeepToWindow(t *testing.T) {
	onFar(t, func(t *testing.T, s farServer) {
		a := s.fly(put("k", "a"))
		b := s.fly(put("k", "b"))
		s.ask(put("k", "c"))
		elapse(time.Second)
		s.wantSent(0)
		a.complete()
		c := s.nextBatch()
		b.complete()
		c.complete()
		s.wantWritten("a", "b", "c")
	}, func(o *Options) { o.Log.(*farLog).window = drivers.Window{Depth: 2, Gap: time.Second} })
}

// A few requests that meet by chance do not wait. Under load, a batch begins once in each gap. A lull saves up no more than those few.
func TestFlightsKeepGapUnderLoad(t *testing.T) {
	onFar(t, func(t *testing.T, s farServer) {
		for range 2 {
			var flights []*sentBatch
			for range 1 + savedGaps {
				flights = append(flights, s.fly(put("k", "early")).sentBatch)
			}
			for range 2 {
				s.ask(put("k", "paced"))
				elapse(99 * time.Millisecond)
				s.wantSent(0)
				elapse(time.Millisecond)
				flights = append(flights, s.nextBatch())
			}
			for _, f := range flights {
				f.complete()
			}
			elapse(time.Minute)
		}
	}, func(o *Options) { o.Log.(*farLog).window = drivers.Window{Depth: 8, Gap: 100 * time.Millisecond} })
}

// The window has room for one round trip of batches that keep the gap. After the first round trip, steady load never waits for longer.
func TestFlightsStayEvenWhenTheWindowIsFull(t *testing.T) {
	const trip, gap = 40 * time.Millisecond, 5 * time.Millisecond
	onFar(t, func(t *testing.T, s farServer) {
		var flights []*sentBatch
		var starts []time.Duration
		landed := 0
		for now := time.Duration(0); now < 8*trip; now += time.Millisecond {
			if now < 5*trip {
				s.ask(put("k", "v"))
			}
			for ; landed < len(flights) && now-starts[landed] >= trip; landed++ {
				flights[landed].complete()
			}
			for len(s.far.sent) > 0 {
				flights, starts = append(flights, <-s.far.sent), append(starts, now)
			}
			elapse(time.Millisecond)
		}
		for i := 1; i < len(starts); i++ {
			if starts[i] > trip && starts[i]-starts[i-1] != gap {
				t.Fatalf("the batches began at %v, want one in each %v from %v on", starts, gap, trip)
			}
		}
	}, func(o *Options) { o.Log.(*farLog).window = drivers.Window{Depth: 8, Gap: gap} })
}

// Each term begins one generation, even if the flight that began it is refused.
func TestFlightsBeginOneGeneration(t *testing.T) {
	var term atomic.Uint64
	onFar(t, func(t *testing.T, s farServer) {
		for i, refused := range []bool{false, true, false} {
			term.Add(1)
			a := s.fly(put("k", "a"))
			s.ask(create("k", "no entries"))
			b := s.fly(put("k", "b"))
			if refused {
				a.answer(drivers.ErrNoSpace)
			} else {
				a.complete()
			}
			b.complete()
			s.fly(put("k", "c")).complete()
			if got := s.Index().Lineage(); got == nil || len(got.Generations) != i+1 {
				t.Fatalf("the lineage is %+v, want %d generations", got, i+1)
			}
		}
	}, func(o *Options) { o.Lineage, o.Term = true, term.Load })
}

// Prune waits for an empty pipeline, and new writes cannot starve it.
func TestFlightsAndPrune(t *testing.T) {
	onFar(t, func(t *testing.T, s farServer) {
		s.fly(put("k", "a")).complete()
		s.fly(put("k", "b")).complete()
		s.fly(compact(s.Index().Rev)).complete()
		c := s.fly(put("k", "c"))
		pruned := s.begin(func() (any, error) { return s.Prune(t.Context(), context.Context.Err) })
		pruned.wantWaiting()
		s.ask(put("k", "d"))
		s.wantSent(0)
		c.complete()
		s.nextBatch().complete()
		if first, second := pruned.want(nil), s.prune(); first != 1 || second != 0 {
			t.Errorf("pruned %d and then %d entries, want 1 and 0", first, second)
		}
	})
}

// A read waits only for the flights that are in the log. It holds up writes only if it needs the entries of another server.
func TestFlightsAndReads(t *testing.T) {
	onFar(t, func(t *testing.T, s farServer) {
		a := s.fly(put("k", "a"))
		slow := a.arrive()
		read := s.beginGet("k")
		b := s.fly(put("k", "b"))
		read.wantWaiting()
		a.answer(slow)
		read.wantFound("a")

		slow = b.arrive()
		foreign(t, s.mem, put("k", "theirs"))
		read = s.beginGet("k")
		s.ask(put("k", "c"))
		s.wantSent(0)
		b.answer(slow)
		read.wantFound("theirs")

		foreign(t, s.mem, put("j", "in the place of c"))
		read = s.beginGet("j")
		s.nextBatch().complete()
		read.wantFound("in the place of c")
	})
}

// A pipeline that is never empty does not time out. One that hangs does, and then recovers.
func TestFlightsTimeOut(t *testing.T) {
	onFar(t, func(t *testing.T, s farServer) {
		oldest := s.fly(put("k", "a"))
		for _, value := range []string{"b", "c", "d", "e"} {
			elapse(s.opts.Timeout / 3)
			next := s.fly(put("k", value))
			oldest.complete()
			oldest.want(nil)
			oldest = next
		}
		newest := s.fly(put("k", "f"))
		elapse(s.opts.Timeout)
		oldest.want(ErrTimeout)
		newest.want(ErrTimeout)
		if err := s.Failure(); !errors.Is(err, ErrTimeout) {
			t.Errorf("Failure() = %v, want ErrTimeout", err)
		}
		oldest.complete()
		newest.complete()
		elapse(2 * s.opts.Timeout)
		if err := s.Failure(); err != nil {
			t.Errorf("Failure() = %v, want nil", err)
		}
		last := s.fly(put("k", "g"))
		last.complete()
		last.want(nil)
		s.wantWritten("a", "b", "c", "d", "e", "f", "g")
	})
}

// The retry of a flight holds up no reader, and gets no new timeout.
func TestFlightRetryWaitsForLock(t *testing.T) {
	onFar(t, func(t *testing.T, s farServer) {
		write := s.fly(put("k", "ours"))
		foreign(t, s.mem, put("k", "theirs"))
		read := s.beginGet("k")
		locked := make(chan struct{})
		unlock := sync.OnceFunc(func() { close(locked) })
		defer unlock()
		s.log.Inject(memory.OpHold, memory.Fault{Hold: locked})
		elapse(s.opts.Timeout / 2)
		write.complete()
		read.wantFound("theirs")
		elapse(s.opts.Timeout / 2)
		write.want(ErrTimeout)
		unlock()
		synctest.Wait()
	})
}

// blockingLog lets each Submit wait for the test.
type blockingLog struct {
	*farLog
	proceed chan struct{}
}

func (l blockingLog) Submit(ctx context.Context, after drivers.End, batch *drivers.Batch) func() error {
	<-l.proceed
	return l.farLog.Submit(ctx, after, batch)
}

// A durable flight lands before the next launch, which may block.
func TestLandingComesFirst(t *testing.T) {
	for range 20 { // select chooses at random
		var proceed chan struct{}
		onFar(t, func(t *testing.T, s farServer) {
			defer close(proceed)
			proceed <- struct{}{}
			first := s.fly(put("k", "a"))
			s.ask(put("k", "b"))
			s.ask(put("k", "c"))
			first.complete()
			for range 2 {
				proceed <- struct{}{}
				first.want(nil)
				s.nextBatch().complete()
			}
		}, func(o *Options) {
			proceed = make(chan struct{}, 1)
			o.Log = blockingLog{o.Log.(*farLog), proceed}
		})
	}
}

// A stopping server finishes its flights, unless their outcome is unknown. It takes no new request.
func TestFlightsAtStop(t *testing.T) {
	t.Run("unknown", func(t *testing.T) {
		testFlightsAtStop(t, drivers.ErrUncertain, [2]error{drivers.ErrUncertain, ErrStopped}, "a")
	})
	t.Run("refused", func(t *testing.T) { testFlightsAtStop(t, drivers.ErrNoSpace, [2]error{}, "a", "b", "c") })
}

func testFlightsAtStop(t *testing.T, outcome error, want [2]error, written ...string) {
	onFar(t, func(t *testing.T, s farServer) {
		a, b, c := s.fly(put("k", "a")), s.fly(put("k", "b")), s.fly(put("k", "c"))
		stopped := s.begin(func() (any, error) { s.stop(); return nil, nil })
		queued := s.ask(put("k", "d"))
		a.complete()
		b.answer(outcome)
		stopped.wantWaiting()
		c.complete()
		stopped.want(nil)
		a.want(nil)
		b.want(want[0])
		c.want(want[1])
		queued.want(ErrStopped)
		s.wantWritten(written...)
		if err := s.Failure(); err != nil {
			t.Errorf("Failure() = %v, want nil", err)
		}
	})
}

// A server applies entries for its readers while it waits for its turn. The bounds of an expired turn are then behind the index.
func TestReadsWhileWaitingForTurn(t *testing.T) {
	for _, expired := range []bool{false, true} {
		t.Run(fmt.Sprint("expired=", expired), func(t *testing.T) {
			onFar(t, func(t *testing.T, s farServer) {
				granted := make(chan struct{})
				grant := sync.OnceFunc(func() { close(granted) })
				defer grant()
				s.far.hold = func(ctx context.Context) (drivers.Turn, error) {
					s.far.hold = nil
					if !expired {
						<-granted
						return s.log.Hold(ctx)
					}
					turn, err := s.log.Hold(ctx)
					turn.Release()
					<-granted
					return turn, err
				}
				write := s.fly(put("k", "ours"))
				foreign(t, s.mem, put("k", "x"))
				write.complete()
				edited := s.begin(func() (any, error) { return nil, s.edit(t.Context(), edit{fn: func(*mvcc.Builder) {}}) })
				foreign(t, s.mem, put("k", "y"))
				s.beginGet("k").wantFound("y")
				write.wantWaiting()
				edited.wantWaiting()
				grant()
				write.want(nil)
				edited.want(nil)
				s.wantWritten("x", "y", "ours")
			})
		})
	}
}

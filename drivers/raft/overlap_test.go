package raft

import (
	"errors"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

// steered is a cluster of three on simulated time, whose messages a test can delay or hold back.
type steered struct {
	*cluster
	mu    sync.Mutex
	delay time.Duration
	holds func(*raftpb.Message) bool
	kept  []*raftpb.Message
}

// foundSteered returns when all members have the first batch, and member 1 leads.
func (c *cluster) foundSteered(delay time.Duration) (*steered, drivers.End) {
	s := &steered{cluster: c, delay: delay}
	c.fabric.loses = s.intercept
	c.found(3)
	c.put(10)
	if id, l := c.leader(0); id != 1 {
		c.ok(l.Transfer(c.t.Context(), 1))
	}
	end := c.put(10)
	time.Sleep(time.Second)
	return s, end
}

func (s *steered) intercept(m *raftpb.Message) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	switch {
	case s.holds != nil && s.holds(m):
		s.kept = append(s.kept, m)
	case s.delay > 0:
		time.AfterFunc(s.delay, func() { s.deliver(m) })
	default:
		return false
	}
	return true
}

// hold selects the messages to hold back from now on. It returns those that were held so far.
func (s *steered) hold(which func(*raftpb.Message) bool) (kept []*raftpb.Message) {
	synctest.Wait()
	s.mu.Lock()
	defer s.mu.Unlock()
	s.holds = which
	kept, s.kept = s.kept, nil
	return kept
}

func ofType(t raftpb.MessageType) func(*raftpb.Message) bool {
	return func(m *raftpb.Message) bool { return m.GetType() == t }
}

func (s *steered) deliver(messages ...*raftpb.Message) {
	for _, m := range messages {
		if l := s.log(m.GetTo()); l != nil {
			_ = l.Deliver(m) // a closing member may refuse it
		}
	}
}

// submitted is a batch in flight.
type submitted struct {
	end     drivers.End
	outcome chan error
}

func (s *steered) submit(id uint64, after drivers.End) submitted {
	batch := newBatch(1, 10)
	b := submitted{drivers.End{Position: after.Position + 1, Batch: batch.ID}, make(chan error, 1)}
	outcome := s.log(id).Submit(s.t.Context(), after, batch)
	go func() { b.outcome <- outcome() }()
	synctest.Wait()
	return b
}

func (s *steered) want(b submitted, want error) {
	s.t.Helper()
	select {
	case err := <-b.outcome:
		if !errors.Is(err, want) {
			s.t.Errorf("the batch at %d: got %v, want %v", b.end.Position, err, want)
		}
	case <-time.After(time.Second):
		s.t.Errorf("the batch at %d has no outcome, want %v", b.end.Position, want)
	}
}

// wantEnd checks that all members are healthy, and that their logs end here.
func (s *steered) wantEnd(end drivers.End) {
	s.t.Helper()
	time.Sleep(time.Second)
	for id := range s.dirs {
		l := s.log(id)
		if got, err := l.Known().End, l.Failure(); err != nil || got != end {
			s.t.Errorf("member %d ends at %v with the failure %v, want %v and none", id, got, err, end)
		}
	}
}

// R13: a batch may follow sure ones. It must not follow a batch that competes with them, and will be skipped.
func TestOverlapFollowsOnlySureBatches(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		s, end := newCluster(t).foundSteered(0)
		s.hold(ofType(raftpb.MsgAppResp))
		a := s.submit(1, end)
		b := s.submit(1, a.end)
		c := s.submit(1, b.end)
		if len(a.outcome) > 0 {
			t.Error("a batch was answered without a quorum")
		}
		s.deliver(s.hold(ofType(raftpb.MsgAppResp))...)
		s.want(a, nil)
		s.want(b, nil)
		s.want(c, nil)

		winner, skipped := s.submit(1, c.end), s.submit(1, c.end)
		orphan := s.submit(1, skipped.end)
		s.deliver(s.hold(nil)...)
		s.want(winner, nil)
		s.want(skipped, drivers.ErrConflict)
		s.want(orphan, drivers.ErrConflict)
		s.wantEnd(winner.end)
	})
}

// R13: a new leader has an entry of the last term that it has not applied. So its own first batch will be skipped.
func TestOverlapAtNewLeader(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		s, end := newCluster(t).foundSteered(0)
		s.hold(ofType(raftpb.MsgAppResp))
		inherited := s.submit(1, end)
		s.fabric.isolate(1, true)
		leader, _ := s.leader(1)
		skipped := s.submit(leader, end)
		orphan := s.submit(leader, skipped.end)
		if len(skipped.outcome) > 0 {
			t.Fatalf("the first batch was not proposed: %v", <-skipped.outcome)
		}
		s.hold(nil)
		s.want(inherited, drivers.ErrUncertain)
		s.want(skipped, drivers.ErrConflict)
		s.want(orphan, drivers.ErrConflict)
		s.fabric.isolate(1, false)
		s.wantEnd(inherited.end)
	})
}

// R13: Raft drops a proposal during a leadership transfer. The transfer is given up, so Raft would take the next one in the same term.
func TestOverlapAfterDroppedProposal(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		s, end := newCluster(t).foundSteered(0)
		s.hold(ofType(raftpb.MsgAppResp))
		first, n := s.submit(1, end), s.log(1).node.Load()
		s.ok(n.do(t.Context(), func() { n.rn.TransferLeader(2) }))
		dropped := s.submit(1, first.end)
		s.want(dropped, drivers.ErrNotLeader)
		time.Sleep(2 * s.log(1).opts.ElectionTimeout)
		orphan := s.submit(1, dropped.end)
		second := s.submit(1, first.end)
		s.deliver(s.hold(nil)...)
		s.want(first, nil)
		s.want(orphan, drivers.ErrConflict)
		s.want(second, nil)
		s.wantEnd(second.end)
	})
}

// One Ready commits a batch, and has the entry of the next. The first batch must not wait for the sync of the second.
func TestOverlapAnswersBeforeNextSync(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		c := newCluster(t)
		d := c.useSlowDisk(1)
		defer d.Close()
		defer c.close(1)
		d.OnOp(nil)
		s, end := c.foundSteered(0)
		s.hold(ofType(raftpb.MsgAppResp))
		first := s.submit(1, end)
		resume, synced := make(chan struct{}), make(chan struct{})
		s.log(1).node.Load().work <- func() { <-resume }
		s.deliver(s.hold(nil)...)
		second := s.submit(1, first.end)
		var hangs atomic.Bool
		d.OnOp(func(op disk.Op) error {
			if op.Kind == disk.Sync {
				hangs.Store(true)
				<-synced
			}
			return nil
		})
		close(resume)
		synctest.Wait()
		if !hangs.Load() || len(first.outcome) != 1 || len(second.outcome) != 0 {
			t.Errorf("a sync hangs: %v, and the batches have %d and %d outcomes; want true, 1 and 0", hangs.Load(), len(first.outcome), len(second.outcome))
		}
		close(synced)
		s.want(first, nil)
		s.want(second, nil)
		s.wantEnd(second.end)
	})
}

const oneWay = 5 * time.Millisecond

// twoRounds begins two rounds of reads on member 2, and holds back their answers. Between them a batch is committed that member 2 lacks.
func (s *steered) twoRounds(end drivers.End) (readers [2]chan drivers.End, answers []*raftpb.Message, written drivers.End) {
	l := s.log(2)
	_, err := l.ReadIndex(s.t.Context()) // measures the distance
	s.ok(err)
	read := func() chan drivers.End {
		got := make(chan drivers.End, 1)
		go func() {
			bounds, _ := l.ReadIndex(s.t.Context()) // an error shows as a wrong end
			got <- bounds.End
		}()
		time.Sleep(2 * oneWay)
		return got
	}
	lagging := func(m *raftpb.Message) bool { return m.GetTo() == 2 && m.GetType() != raftpb.MsgHeartbeat }
	s.hold(lagging)
	readers[0] = read()
	b := s.submit(1, end)
	s.want(b, nil)
	readers[1] = read()
	for _, m := range s.hold(lagging) {
		if m.GetType() == raftpb.MsgReadIndexResp {
			answers = append(answers, m)
		}
	}
	if len(answers) != 2 {
		s.t.Fatalf("got %d rounds at once, want 2", len(answers))
	}
	return readers, answers, b.end
}

func TestOverlapOfReads(t *testing.T) {
	for name, c := range map[string]struct {
		arrive []int // the answers that arrive, in their order
		early  int   // 1 if the first reader need not wait for the write
		retry  bool  // the answers of repeated rounds arrive
	}{
		"in order":           {arrive: []int{0, 1}, early: 1},
		"reversed":           {arrive: []int{1, 0}},
		"the first is lost":  {arrive: []int{1}},
		"the second is lost": {arrive: []int{0, 0}, early: 1, retry: true},
		"both are lost":      {retry: true},
	} {
		t.Run(name, func(t *testing.T) {
			simtime.Test(t, func(t *testing.T) {
				s, end := newCluster(t).foundSteered(oneWay)
				readers, answers, written := s.twoRounds(end)
				for _, i := range c.arrive {
					s.deliver(answers[i])
					synctest.Wait()
				}
				if len(readers[0]) != c.early || len(readers[1]) != 0 {
					t.Fatalf("the readers have %d and %d results before the write is applied, want %d and 0", len(readers[0]), len(readers[1]), c.early)
				}
				s.hold(func(m *raftpb.Message) bool { return !c.retry && m.GetType() == raftpb.MsgReadIndexResp })
				if got := <-readers[0]; got != end && got != written {
					t.Errorf("the first reader got %v, want %v or %v", got, end, written)
				}
				if got := <-readers[1]; got != written {
					t.Errorf("the second reader got %v, want %v", got, written)
				}
			})
		})
	}
}

// Only a leader with distant followers lets batches overlap. It measures the distance even if nobody reads.
func TestOverlapNeedsDistance(t *testing.T) {
	for _, delay := range []time.Duration{20 * time.Microsecond, oneWay} {
		simtime.Test(t, func(t *testing.T) {
			s, end := newCluster(t).foundSteered(delay)
			s.ok(s.log(1).Transfer(t.Context(), 2))
			time.Sleep(time.Second)
			s.want(s.submit(2, end), nil)
			time.Sleep(time.Second)
			_, err := s.log(3).ReadIndex(t.Context())
			s.ok(err)
			for id := range s.dirs {
				if got, want := s.log(id).Window().Depth, id == 2 && delay == oneWay; got < 1 || (got > 1) != want {
					t.Errorf("delay %v: member %d has depth %d, want overlap: %v", delay, id, got, want)
				}
			}
		})
	}
}

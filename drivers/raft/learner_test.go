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
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

func TestLearnerForgetsSilentLeader(t *testing.T) {
	c := newCluster(t)
	c.forgetful = true
	c.found(1)
	c.addLearner(c.put(10))
	follows := func(want uint64) func() bool {
		return func() bool { leader, _, _, _ := c.log(2).Leader(); return leader == want }
	}
	await.Until(t, "the learner to know the leader", follows(1))
	c.fabric.isolate(1, true)
	await.Until(t, "the learner to forget the leader", follows(0))
	c.fabric.isolate(1, false)
	await.Until(t, "the learner to know the leader again", follows(1))
}

// observer implements machine.Observer.
type observer func(fact any)

func (o observer) Observe(fact any) { o(fact) }

// The only voter tells a learner of a commit before it applies that itself. A watcher on the learner has then seen the write.
func TestOnlyVoterReadsWhatItsLearnerHas(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		c := newCluster(t)
		var slow atomic.Bool
		c.machine.Observer = observer(func(fact any) {
			if m, ok := fact.(*raftpb.Message); ok && m.GetType() == raftpb.MsgApp && slow.Load() {
				time.Sleep(50 * time.Millisecond)
			}
		})
		c.found(1)
		c.addLearner(c.put(10))
		before := c.put(10)
		c.same(1, 2, before)
		slow.Store(true)
		var writer sync.WaitGroup
		defer writer.Wait()
		writer.Go(func() { c.put(10) })
		for c.log(2).Known().End == before {
			time.Sleep(time.Millisecond)
		}
		seen := c.log(2).Known().End
		if got, err := c.log(1).ReadIndex(t.Context()); err != nil || got.End != seen {
			t.Errorf("the leader reads up to %v (%v), but its learner has %v", got.End, err, seen)
		}
	})
}

// A learner's higher term deposes the only voter in an append. That commits the entry once it leads again. If ReadIndex left it out,
// the store would take the write for failed, and do it twice.
func TestDeposedOnlyVoterResolvesItsAppend(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		c := newCluster(t)
		defer c.useSlowDisk(1).Close()
		defer c.close(1)
		c.found(1)
		c.addLearner(c.put(10))
		l, before := c.log(1), c.put(10)
		n := l.node.Load()
		n.post(func() {
			time.Sleep(10 * time.Millisecond) // the append is queued meanwhile
			n.post(func() {
				n.pass(&raftpb.Message{Type: raftpb.MsgAppResp.Enum(), From: new(uint64(2)), To: &n.id, Term: new(n.term.Load() + 1)})
			})
		})
		if err := l.Append(t.Context(), before, newBatch(1, 10)); !errors.Is(err, drivers.ErrUncertain) {
			t.Fatalf("got %v, want an unknown outcome", err)
		}
		resolved, err := l.ReadIndex(t.Context())
		if time.Sleep(time.Second); err != nil || resolved.End != l.Known().End {
			t.Errorf("the append is resolved with the end %v (%v), but the log comes to end at %v", resolved.End, err, l.Known().End)
		}
	})
}

// Raft gives the only voter a read index before it has committed the entries of its earlier term. Large ones take several steps to apply.
func TestReelectedOnlyVoterReadsAllItsEntries(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.found(1)
		c.addLearner(c.put(10))
		l, end := c.log(1), c.put(10)
		n := l.node.Load()
		n.post(func() {
			for range 3 {
				batch := newBatch(1, maxMessage)
				if err := n.rn.Propose(appendCommand(nil, end, batch)); err != nil {
					t.Error(err)
				}
				end = drivers.End{Position: end.Position + 1, Batch: batch.ID}
			}
			n.pass(&raftpb.Message{Type: raftpb.MsgAppResp.Enum(), From: new(uint64(2)), To: &n.id, Term: new(n.term.Load() + 1)})
		})
		synctest.Wait()
		if got, err := l.ReadIndex(t.Context()); err != nil || got.End != end {
			t.Errorf("the read ends at %v (%v), want %v", got.End, err, end)
		}
	})
}

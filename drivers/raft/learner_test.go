package raft

import (
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/keelson-io/keelson/test/await"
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
	synctest.Test(t, func(t *testing.T) {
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

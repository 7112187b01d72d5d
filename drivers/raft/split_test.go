package raft

import (
	"slices"
	"testing"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

// reopen opens the log of a stopped member, and does not start it.
func reopen(t *testing.T, o Options) *Log {
	t.Helper()
	l, err := Open(t.Context(), o)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = l.Close() })
	return l
}

func TestWroteAfter(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.found(3)
		c.same(1, 2, c.put(10))
		c.close(1)
		c.same(2, 3, c.putWithout(1, 20))
		c.close(2)
		c.close(3)
		behind, ahead := reopen(t, c.options(1)), reopen(t, c.options(2))
		ofSize := func(size int) func(drivers.Entry) bool {
			return func(e drivers.Entry) bool { return len(e.Value) == size }
		}
		at := behind.Split()
		// The member had an entry that was never committed, in the place of the other's write.
		overwritten := Split{Index: ahead.Split().Index, Commit: at.Commit}
		for name, c := range map[string]struct{ got, want bool }{
			"a later write":             {ahead.WroteAfter(at, ofSize(20)), true},
			"an earlier write":          {ahead.WroteAfter(at, ofSize(10)), false},
			"the member that is behind": {behind.WroteAfter(ahead.Split(), ofSize(10)), false},
			"another entry at the end":  {ahead.WroteAfter(overwritten, ofSize(20)), true},
			"an unknown split":          {ahead.WroteAfter(Split{}, ofSize(30)), true},
		} {
			if c.got != c.want {
				t.Errorf("%s: got %t, want %t", name, c.got, c.want)
			}
		}
	})
}

func TestUnapplied(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.found(2)
		end, batch := c.put(10), newBatch(1, 10)
		var l *Log
		// This runs on the loop: an append is answered just before it counts as applied, and a leader without a majority soon resigns.
		await.Until(t, "a leader that takes the batch", func() (taken bool) {
			_, l = c.leader(0)
			n := l.node.Load()
			err := n.do(t.Context(), func() {
				if s := n.rn.BasicStatus(); s.Lead != n.id || n.appliedTerm != s.GetTerm() {
					return
				}
				if got := l.Unapplied(); len(got) > 0 {
					t.Errorf("at rest: got %v", got)
				}
				c.fabric.isolate(n.id, true)
				taken = n.rn.Propose(appendCommand(nil, end, batch)) == nil
			})
			return err == nil && taken
		})
		await.Until(t, "the batch without a majority", func() bool {
			return slices.Equal(l.Unapplied(), []drivers.End{{Position: end.Position + 1, Batch: batch.ID}})
		})
	})
}

func TestMayVote(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.found(3)
		c.same(1, 2, c.put(10))
		c.close(1)
		o, may := c.options(1), false
		o.MayVote = func() bool { return may }
		n, err := reopen(t, o).begin(func(Identity) (Network, error) { return noNetwork{}, nil })
		if err != nil {
			t.Fatal(err)
		}
		from, to, term := uint64(2), uint64(1), n.term.Load()
		votes := func() bool {
			term++
			n.step(&raftpb.Message{Type: raftpb.MsgVote.Enum(), From: &from, To: &to, Term: &term, LogTerm: &term, Index: new(uint64(1000))})
			return n.rn.BasicStatus().GetTerm() == term
		}
		if votes() {
			t.Error("the member votes too early")
		}
		if may = true; !votes() {
			t.Error("the member does not vote")
		}
		may = false
		n.step(&raftpb.Message{Type: raftpb.MsgHeartbeat.Enum(), From: &from, To: &to, Term: &term})
		if n.heldBack(&raftpb.Message{Type: raftpb.MsgVoteResp.Enum()}) {
			t.Error("a follower cannot take over from its leader")
		}
	})
}

func TestMayFollowStranger(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.found(3)
		c.same(1, 2, c.put(10))
		c.close(1)
		o, may := c.options(1), false
		o.MayFollowStranger = func() bool { return may }
		n, err := reopen(t, o).begin(func(Identity) (Network, error) { return noNetwork{}, nil })
		if err != nil {
			t.Fatal(err)
		}
		const member, stranger = 2, 9
		term := n.term.Load()
		follows := func(kind raftpb.MessageType, leader, commit uint64) bool {
			term++
			n.step(&raftpb.Message{Type: &kind, From: &leader, To: &n.id, Term: &term, Commit: &commit})
			return n.rn.BasicStatus().Lead == leader
		}
		if follows(raftpb.MsgApp, stranger, 0) || follows(raftpb.MsgHeartbeat, stranger, 1000) || n.lost != nil {
			t.Errorf("the member believes a stranger too early (%v)", n.lost)
		}
		if n.distrusts(&raftpb.Message{Type: raftpb.MsgHeartbeat.Enum(), From: new(uint64(member))}) {
			t.Error("the member ignores a leader that it knows")
		}
		if may = true; !follows(raftpb.MsgHeartbeat, stranger, 0) {
			t.Error("the member does not follow a stranger")
		}
	})
}

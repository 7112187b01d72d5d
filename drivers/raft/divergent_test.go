package raft

import (
	"errors"
	"os"
	"strings"
	"testing"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

// Two of three members lose their data, and bootstrap the cluster again while the third is down. The third member now has the only
// copy of the data. It must not join the new cluster, and --force-new-cluster must still recover its data.
func TestRefoundedCluster(t *testing.T) {
	slow.Test(t)
	for name, more := range map[string]int{"shorter": 3, "longer": 100} {
		t.Run(name, func(t *testing.T) {
			c := newCluster(t)
			c.found(3)
			var end drivers.End
			for range 40 {
				end = c.put(10)
			}
			c.same(1, 3, end)
			refound(t, c)
			for range more {
				c.put(10)
			}
			third := c.open(3)
			for noticed := false; !noticed; c.putWithout(3, 10) {
				_, l := c.leader(3)
				n := l.node.Load()
				if err := n.do(t.Context(), func() { noticed = n.divergent[3] || errors.Is(third.Failure(), drivers.ErrDiverged) }); err != nil {
					t.Fatal(err)
				}
			}
			c.close(3)
			third, err := Open(t.Context(), c.options(3))
			if err != nil {
				t.Fatal(err)
			}
			defer third.Close()
			if err := third.ForceNew(t.Context(), func(Identity) error { return nil }); err != nil {
				t.Fatal(err)
			}
			if got := third.Known().End; got != end {
				t.Errorf("the log ends at %v, want %v", got, end)
			}
		})
	}
}

// refound stops three members, and starts the first two again with empty disks.
func refound(t *testing.T, c *cluster) {
	t.Helper()
	for id := uint64(1); id <= 3; id++ {
		c.close(id)
	}
	for id := uint64(1); id <= 2; id++ {
		if err := os.RemoveAll(c.dirs[id]); err != nil {
			t.Fatal(err)
		}
		c.dirs[id] = ""
		if err := Bootstrap(c.options(id), Identity{Cluster: 7, Member: id}, []uint64{1, 2, 3}, drivers.End{}); err != nil {
			t.Fatal(err)
		}
		c.open(id)
	}
}

// As above, but the third member wins the next election. Now an emptied member notices, and forcing that one would lose everything.
func TestEmptiedMemberIsNotToldToGoOnAlone(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		// Raft takes the two logs for one only if they have the same term where the shorter one ends. Most first elections give that.
		var c *cluster
		write := func(puts int, id uint64) *Log {
			var end drivers.End
			for range puts {
				end = c.put(10)
			}
			c.same(1, id, end)
			return c.log(id)
		}
		inFirstTerm := func(l *Log) bool { return l.node.Load().term.Load() == firstEntry.term+1 }
		for fits := false; !fits; {
			c = newCluster(t)
			c.found(3)
			survivor := write(10, 3)
			refound(t, c)
			emptied := write(2, 1)
			c.close(1)
			c.close(2)
			fits = inFirstTerm(survivor) && inFirstTerm(emptied)
		}
		emptied := c.open(1)
		c.open(3)
		await.Until(t, "the emptied member to stop", func() bool { return emptied.Failure() != nil })
		err := emptied.Failure()
		if !errors.Is(err, drivers.ErrDiverged) || strings.Contains(err.Error(), "--force-new-cluster") || !strings.Contains(err.Error(), "kept its disk") {
			t.Errorf("got %v, want the advice to continue with the member that kept its disk", err)
		}
	})
}

// The leader has an entry of another term where the member's log ends. The member stops, and its reads look like a lack of a leader.
func TestCommittedEntryOfAnotherTerm(t *testing.T) {
	for _, name := range []string{"the message follows it", "the message has it"} {
		t.Run(name, func(t *testing.T) {
			c := newCluster(t)
			c.found(3)
			c.same(1, 3, c.put(10))
			c.fabric.isolate(3, true)
			l := c.log(3)
			await.Until(t, "the member to stop", func() bool {
				if s, err := l.Status(t.Context()); err == nil {
					term := s.Term + 1
					m := &raftpb.Message{Type: raftpb.MsgApp.Enum(), From: new(uint64(1)), To: &s.ID, Term: &term, LogTerm: &term, Index: &s.Commit}
					if name == "the message has it" {
						m.Index, m.LogTerm = new(s.Commit-1), &s.LastTerm
						m.Entries = []*raftpb.Entry{{Index: &s.Commit, Term: &term}}
					}
					_ = l.Deliver(m)
				}
				return errors.Is(l.Failure(), drivers.ErrDiverged)
			})
			if _, err := l.ReadIndex(t.Context()); !errors.Is(err, drivers.ErrNoLeader) || errors.Is(err, drivers.ErrDiverged) {
				t.Errorf("a read: got %v, want only ErrNoLeader", err)
			}
		})
	}
}

// The new leader has cut its Raft log, so no term shows the other history. Nothing but the copy does, and no CopyJudge helps (R11).
func TestCopyOfAnotherHistoryIsRefused(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.found(3)
		end := c.put(10)
		c.same(1, 3, end)
		refound(t, c)
		leader, l := c.leader(0)
		c.await(l, 3, func(p Progress) bool { return !p.Active })
		c.same(1, 2, c.fill(l))
		c.cut(c.log(3 - leader))
		third := c.open(3)
		await.Until(t, "the member to stop or to go on", func() bool { return third.Failure() != nil || third.Known().End != end })
		if err := third.Failure(); !errors.Is(err, drivers.ErrDiverged) || !strings.Contains(err.Error(), "another batch") {
			t.Errorf("got %v, want the refusal of the copy", err)
		}
		if got := third.Known().End; got != end {
			t.Errorf("the log ends at %v, want %v", got, end)
		}
		if _, err := os.Stat(third.opts.Database.Path + copySuffix); !errors.Is(err, os.ErrNotExist) {
			t.Errorf("the refused copy stays: %v", err)
		}
	})
}

package raft

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/test/kit/livecopy"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

// Every member gets every batch. That includes a leader that was stopped and restarted.
func TestReplicationAfterLeaderRestart(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.found(3)
		for range 20 {
			c.put(100)
		}
		id, _ := c.leader(0)
		c.close(id)
		var end drivers.End
		for range 200 { // more entries than the Raft log retains
			end = c.put(100)
		}
		c.open(id)
		other, _ := c.leader(id)
		c.same(other, id, end)
		end = c.put(10)
		for _, m := range []uint64{2, 3} {
			c.same(1, m, end)
		}
	})
}

func TestFullRestartKeepsData(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.found(3)
		var end drivers.End
		for range 3 {
			for range 70 {
				end = c.put(1000)
			}
			for id := range uint64(3) {
				c.close(id + 1)
			}
			for id := range uint64(3) {
				c.open(id + 1)
			}
			c.same(1, 2, end)
			c.same(2, 3, end)
		}
	})
}

// A single server grows to three members, and the new members get all its data.
func TestGrow(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		c := newCluster(t)
		alone := c.open(1)
		c.adopt(alone)
		var end drivers.End
		for range 30 {
			end = c.put(50)
		}
		for id := uint64(2); id <= 3; id++ {
			if err := Join(c.options(id), Identity{Cluster: 7, Member: id}); err != nil {
				t.Fatal(err)
			}
			c.open(id)
			want := []Member{{ID: 1}, {ID: 2}, {ID: 3, Learner: true}}[:id]
			want[id-1].Learner = true
			if err := alone.Configure(t.Context(), want); err != nil {
				t.Fatal(err)
			}
			c.same(1, id, end)
			want[id-1].Learner = false
			if err := alone.Configure(t.Context(), want); err != nil {
				t.Fatal(err)
			}
			end = c.put(10)
		}
		c.close(1)
		end = c.put(10)
		c.same(2, 3, end)
	})
}

// An isolated leader answers no read and acknowledges no append.
func TestStaleLeader(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.found(3)
		c.put(10)
		id, old := c.leader(0)
		seen, err := old.ReadIndex(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		c.fabric.isolate(id, true)
		lost := make(chan error, 1)
		go func() { lost <- old.Append(context.Background(), seen.End, newBatch(1, 10)) }()
		next, _ := c.leader(id)
		end := c.putOn(next, 10)
		ctx, cancel := context.WithTimeout(t.Context(), 300*time.Millisecond)
		defer cancel()
		if b, err := old.ReadIndex(ctx); err == nil {
			t.Errorf("isolated leader: ReadIndex = %v, want an error; the log ends at %v", b.End, end)
		}
		if err := <-lost; !errors.Is(err, drivers.ErrUncertain) && !errors.Is(err, drivers.ErrNotLeader) {
			t.Errorf("Append = %v, want ErrUncertain or ErrNotLeader", err)
		}
		c.fabric.isolate(id, false)
		if b, err := old.ReadIndex(t.Context()); err != nil || b.End.Position < end.Position {
			t.Errorf("after reconnecting: ReadIndex = %v, %v, want the newest end", b.End, err)
		}
		c.same(id, next, end)
	})
}

// putOn is like put, on the given leader.
func (c *cluster) putOn(id uint64, size int) drivers.End {
	c.t.Helper()
	for range 100 {
		l := c.log(id)
		b, err := l.ReadIndex(c.t.Context())
		if err != nil {
			c.t.Fatal(err)
		}
		batch := newBatch(3, size)
		err = l.Append(c.t.Context(), b.End, batch)
		if err == nil {
			return drivers.End{Position: b.End.Position + 3, Batch: batch.ID}
		}
		if !errors.Is(err, drivers.ErrConflict) {
			c.t.Fatal(err)
		}
	}
	c.t.Fatal("nothing can be appended")
	return drivers.End{}
}

// ForceNew recovers all acknowledged writes from one member's directory.
func TestForceNew(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.found(3)
		var end drivers.End
		for range 120 {
			end = c.put(100)
		}
		c.same(1, 2, end)
		for id := range uint64(3) {
			c.close(id + 1)
		}
		o := c.options(2)
		l, err := Open(t.Context(), o)
		if err != nil {
			t.Fatal(err)
		}
		if err := errors.Join(l.ForceNew(t.Context(), allowForce), l.EndForcing(), l.Close()); err != nil {
			t.Fatal(err)
		}
		c.open(2)
		end = c.put(10)
		s, err := c.log(2).Status(t.Context())
		if err != nil || len(s.Members) != 1 {
			t.Fatalf("Status = %+v, %v, want one member", s, err)
		}
		if err := Join(c.options(4), Identity{Cluster: 7, Member: 4}); err != nil {
			t.Fatal(err)
		}
		c.open(4)
		if err := c.log(2).Configure(t.Context(), []Member{{ID: 2}, {ID: 4}}); err != nil {
			t.Fatal(err)
		}
		c.same(2, 4, end)
	})
}

func allowForce(Identity) error { return nil }

// A refused ForceNew changes nothing.
func TestForceNewRefused(t *testing.T) {
	c := newCluster(t)
	c.found(1)
	end := c.put(10)
	c.close(1)
	l, err := Open(t.Context(), c.options(1))
	if err != nil {
		t.Fatal(err)
	}
	why := errors.New("others run")
	err = l.ForceNew(t.Context(), func(id Identity) error {
		if (id != Identity{Cluster: 7, Member: 1}) {
			t.Errorf("identity = %+v, want cluster 7, member 1", id)
		}
		return why
	})
	if !errors.Is(err, why) {
		t.Errorf("ForceNew = %v, want the callback's error", err)
	}
	if err := l.Close(); err != nil {
		t.Fatal(err)
	}
	c.open(1) // fails if ForceNew has left its .forcing file behind
	if _, l := c.leader(0); l.Known().End != end {
		t.Errorf("the log ends at %v, want %v", l.Known().End, end)
	}
}

// After ForceNew a member ignores the old leader, and does not disturb the old cluster.
func TestForceNewWhileOthersRun(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		c := newCluster(t)
		// "forced" becomes 1 after ForceNew. From then on, "sent" counts the messages to member 2.
		var forced, sent atomic.Int64
		c.fabric.loses = func(m *raftpb.Message) bool {
			if m.GetTo() == 2 {
				sent.Add(forced.Load())
			}
			return false
		}
		c.found(3)
		c.put(10)
		c.close(2)
		l, err := Open(t.Context(), c.options(2))
		if err != nil {
			t.Fatal(err)
		}
		if err := errors.Join(l.ForceNew(t.Context(), allowForce), l.EndForcing(), l.Close()); err != nil {
			t.Fatal(err)
		}
		c.put(10)
		forced.Store(1)
		l = c.open(2)
		for sent.Load() < 50 {
			c.putWithout(2, 10)
			if b, err := l.ReadIndex(t.Context()); err == nil {
				_ = l.Append(t.Context(), b.End, newBatch(3, 10)) // fails until the member leads
			}
		}
		s, err := l.Status(t.Context())
		if err != nil || s.Leader != 2 || len(s.Members) != 1 {
			t.Errorf("forced member: Status = %+v, %v, want it to lead alone", s, err)
		}
		c.same(1, 3, c.putWithout(2, 10))
	})
}

// A lost Raft log is detected. ForceNewFromDatabase then creates a cluster of one member, which can grow again.
func TestForceNewFromDatabase(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		c := newCluster(t)
		if c.open(2).HadRaftLog() {
			t.Error("a new database had a Raft log")
		}
		c.close(2)
		c.found(1)
		end := c.put(10)
		c.close(1)
		o := c.options(1)
		if err := errors.Join(os.RemoveAll(o.Dir), os.Mkdir(o.Dir, 0o700)); err != nil {
			t.Fatal(err)
		}
		if there, err := HasRaftLog(o.Dir); there || err != nil {
			t.Errorf("there is a Raft log in an empty directory: %v", err)
		}
		l, err := Open(t.Context(), o)
		if err != nil {
			t.Fatal(err)
		}
		if !l.HadRaftLog() {
			t.Error("HadRaftLog = false, want true")
		}
		if err := errors.Join(l.ForceNewFromDatabase(Identity{Cluster: 7, Member: 1}), l.EndForcing(), l.Close()); err != nil {
			t.Fatal(err)
		}
		for range 2 {
			c.open(1)
			_, l = c.leader(0)
			if got := l.Known().End; got != end {
				t.Errorf("the log ends at %v, want %v", got, end)
			}
			end = c.put(10)
			c.close(1)
		}
		c.open(1)
		if err := Join(c.options(4), Identity{Cluster: 7, Member: 4}); err != nil {
			t.Fatal(err)
		}
		c.open(4)
		_, l = c.leader(0)
		if err := l.Configure(t.Context(), []Member{{ID: 1}, {ID: 4, Learner: true}}); err != nil {
			t.Fatal(err)
		}
		c.same(1, 4, c.put(10))
	})
}

// After an interrupted ForceNew or ForceNewFromDatabase, Start fails until ForceNew is repeated and EndForcing is called.
func TestForceNewInterrupted(t *testing.T) {
	c := newCluster(t)
	c.found(1)
	end := c.put(10)
	c.close(1)
	o := c.options(1)
	forced := func(force func(*Log) error) {
		t.Helper()
		l, err := Open(t.Context(), o)
		if err != nil {
			t.Fatal(err)
		}
		if err := errors.Join(force(l), l.Close()); err != nil {
			t.Fatal(err)
		}
	}
	for _, begun := range []func(*Log) error{
		(*Log).createForcingFile,
		func(l *Log) error { return l.ForceNew(t.Context(), allowForce) },
		func(l *Log) error {
			return errors.Join(os.RemoveAll(o.Dir), l.ForceNewFromDatabase(Identity{Cluster: 7, Member: 1}))
		},
	} {
		forced(begun)
		forced(func(l *Log) error {
			if err := l.Start(func(Identity) (Network, error) { return noNetwork{}, nil }); !errors.Is(err, errForcing) {
				t.Errorf("Start = %v, want errForcing", err)
			}
			return nil
		})
	}
	forced(func(l *Log) error { return errors.Join(l.ForceNew(t.Context(), allowForce), l.EndForcing()) })
	c.open(1)
	if _, l := c.leader(0); l.Known().End != end {
		t.Errorf("the log ends at %v, want %v", l.Known().End, end)
	}
}

// Transfer, Resign and the leader's removal each move the leadership.
func TestTransfer(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.found(3)
		c.put(10)
		id, l := c.leader(0)
		to := id%3 + 1
		if err := l.Transfer(t.Context(), to); err != nil {
			t.Fatal(err)
		}
		id, l = c.leader(0)
		if id != to {
			t.Fatalf("%d leads, want %d", id, to)
		}
		if err := l.Resign(t.Context(), func(uint64) bool { return true }); err != nil {
			t.Fatal(err)
		}
		id, _ = c.leader(0)
		if id == to {
			t.Fatalf("%d still leads", id)
		}
		var rest []Member
		for m := range uint64(3) {
			if m+1 != id {
				rest = append(rest, Member{ID: m + 1})
			}
		}
		// Ask the next leader whether the member was removed. The member itself may never find out: the others stop sending to it.
		next := c.shrink(id, rest)
		c.putOn(next, 10)
		if c.log(next).Configured(id) {
			t.Errorf("%d is a member still", id)
		}
	})
}

// A transfer that a busy Raft loop has not even begun fails like any other. Configure and RotateLeadership go on only after that error.
func TestTransferWhileLoopIsBusy(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.fabric.snoop = func(m *raftpb.Message) {
			if m.GetType() == raftpb.MsgTimeoutNow {
				t.Error("the transfer began after it had failed")
			}
		}
		var steady atomic.Bool // no other member may win an election while the leader is busy
		c.fabric.loses = func(m *raftpb.Message) bool { return steady.Load() && m.GetType() == raftpb.MsgPreVote }
		c.found(3)
		c.put(10)
		steady.Store(true)
		id, l := c.leader(0)
		busy := make(chan struct{})
		go func() {
			_ = l.node.Load().do(t.Context(), func() {
				close(busy)
				time.Sleep(2 * l.opts.ElectionTimeout)
			})
		}()
		<-busy
		if err := l.Transfer(t.Context(), id%3+1); !errors.Is(err, drivers.ErrNoQuorum) {
			t.Errorf("got %v, want ErrNoQuorum", err)
		}
		time.Sleep(time.Second)
	})
}

// RotateLeadership makes each voter the leader in turn. It skips a voter that the callback rejects, or that is down.
func TestRotateLeadership(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.found(3)
		all := func(uint64) bool { return true }
		first, l := c.leader(0)
		id := first
		for range 3 {
			if err := l.RotateLeadership(t.Context(), all); err != nil {
				t.Fatal(err)
			}
			next := id%3 + 1
			if id, l = c.leader(id); id != next {
				t.Fatalf("%d leads, want %d", id, next)
			}
		}
		if id != first {
			t.Errorf("%d leads, want %d", id, first)
		}
		after, before := id%3+1, (id+1)%3+1
		if err := l.RotateLeadership(t.Context(), func(id uint64) bool { return id != after }); err != nil {
			t.Fatal(err)
		}
		if id, l = c.leader(id); id != before {
			t.Fatalf("%d leads, want %d: the other one is not fit", id, before)
		}
		gone, left := id%3+1, (id+1)%3+1
		c.close(gone)
		if err := l.RotateLeadership(t.Context(), all); err != nil {
			t.Fatal(err)
		}
		if id, _ = c.leader(id); id != left {
			t.Errorf("%d leads, want %d: the other one is not there", id, left)
		}
	})
}

// shrink removes the given member, which must be the leader, from the cluster. It returns the next leader.
func (c *cluster) shrink(id uint64, rest []Member) (next uint64) {
	c.t.Helper()
	if err := c.log(id).Configure(c.t.Context(), rest); !errors.Is(err, drivers.ErrNotLeader) {
		c.t.Fatalf("the leader removes itself: got %v, want ErrNotLeader", err)
	}
	next, l := c.leader(id)
	if err := l.Configure(c.t.Context(), rest); err != nil {
		c.t.Fatal(err)
	}
	return next
}

// A removed member still knows that it was removed, even after it is stopped or killed, or its Raft log is compacted.
func TestRemovalSurvivesRestart(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.found(3)
		id, l := c.leader(0)
		gone := id%3 + 1
		old := c.log(gone)
		c.same(id, gone, c.put(10))
		if err := l.Configure(t.Context(), []Member{{ID: id}, {ID: 6 - id - gone}}); err != nil {
			t.Fatal(err)
		}
		<-old.Removed()
		killed := c.options(gone)
		killed.Dir = filepath.Join(t.TempDir(), "raft")
		if err := livecopy.CopyFS(killed.Dir, os.DirFS(c.options(gone).Dir)); err != nil {
			t.Fatal(err)
		}
		refused := func(name string, o Options) {
			l, err := Open(t.Context(), o)
			if err != nil {
				t.Fatal(err)
			}
			if err := l.Start(func(Identity) (Network, error) { return noNetwork{}, nil }); !errors.Is(err, ErrRemoved) {
				t.Errorf("%s: Start = %v, want ErrRemoved", name, err)
			}
			if err := l.Close(); err != nil {
				t.Error(err)
			}
		}
		c.cut(old)
		c.close(gone)
		refused("cut and stopped", c.options(gone))
		refused("killed", killed)
	})
}

// The leader can be removed while two of six members are down. Five members remain after the removal, and three of them are up. That is
// a majority, so writes continue.
func TestLeaderLeaves(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.found(6)
		c.put(10)
		id, _ := c.leader(0)
		others := slices.DeleteFunc([]uint64{1, 2, 3, 4, 5, 6}, func(m uint64) bool { return m == id })
		for _, down := range others[:2] {
			c.close(down)
		}
		var rest []Member
		for _, m := range others {
			rest = append(rest, Member{ID: m})
		}
		if next := c.shrink(id, rest); c.log(next).Configured(id) || !c.log(next).Configured(next) {
			t.Fatalf("after removing %d, leader %d has the wrong configuration", id, next)
		}
		c.close(id)
		c.put(10)
	})
}

// ConfigureIn refuses a member list from an earlier term, because a member may have been removed since.
func TestConfigureInRejectsOldTerm(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.found(3)
		_, old := c.leader(0)
		_, term, _, _ := old.Leader()
		if err := old.Resign(t.Context(), func(uint64) bool { return true }); err != nil {
			t.Fatal(err)
		}
		id, now := c.leader(0)
		if err := now.ConfigureIn(t.Context(), term, []Member{{ID: id}}); !errors.Is(err, drivers.ErrNotLeader) {
			t.Error(err)
		}
		if s, err := now.Status(t.Context()); err != nil || len(s.Members) != 3 {
			t.Errorf("members = %v, error = %v, want three members", s.Members, err)
		}
	})
}

// A batch with Batch.Term set is appended only in that Raft term.
func TestAppendRejectsOtherTerm(t *testing.T) {
	c := newCluster(t)
	c.found(1)
	end := c.put(10)
	_, l := c.leader(0)
	_, term, _, _ := l.Leader()
	batch := newBatch(1, 10)
	for _, other := range []uint64{term - 1, term + 1} {
		batch.Term = other
		if err := l.Append(t.Context(), end, batch); !errors.Is(err, drivers.ErrNotLeader) {
			t.Errorf("in term %d a batch of term %d: %v", term, other, err)
		}
	}
	batch.Term = term
	if err := l.Append(t.Context(), end, batch); err != nil {
		t.Error(err)
	}
}

// The last remaining member must become the leader on its own after a crash. The test removes one of two members. It then kills the
// remaining member before any further write, and restarts it.
func TestLastMemberLeadsAfterKill(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.found(2)
		id, l := c.leader(0)
		gone := 3 - id
		old := c.log(gone)
		c.same(id, gone, c.put(10))
		if err := l.Configure(t.Context(), []Member{{ID: id}}); err != nil {
			t.Fatal(err)
		}
		<-old.Removed()
		killed := copied(t, c.dirs[id])
		c.close(gone)
		c.close(id)
		c.dirs[id] = killed
		c.open(id)
		if leader, _ := c.leader(0); leader != id {
			t.Errorf("%d leads, want the remaining member", leader)
		}
	})
}

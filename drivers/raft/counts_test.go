package raft

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"time"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

// Every member counts leader changes, and reports its committed and applied indexes.
func TestCounts(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.found(3)
		c.put(10)
		first, l := c.leader(0)
		end := c.put(10)
		for id := range uint64(3) {
			c.same(first, id+1, end)
			counts, clustered := c.log(id + 1).Counts()
			if !clustered || counts.LeaderChanges == 0 || counts.Applied == 0 || counts.Committed < counts.Applied || counts.Installing {
				t.Errorf("member %d: Counts = %+v, want a leader change, 0 < Applied <= Committed, and no install", id+1, counts)
			}
		}
		s, err := l.Status(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		if counts, _ := l.Counts(); counts.Committed != s.Commit || counts.Applied != s.Applied {
			t.Errorf("Counts = %+v, Status = %+v, want the same indexes", counts, s)
		}
		follower := first%3 + 1
		before, _ := c.log(follower).Counts()
		c.close(first)
		c.put(10)
		if after, _ := c.log(follower).Counts(); after.LeaderChanges <= before.LeaderChanges {
			t.Errorf("%d leader changes, and after another one %d", before.LeaderChanges, after.LeaderChanges)
		}
	})
}

// A server has no counts before it starts. Afterwards it reports a leader change.
func TestCountsAlone(t *testing.T) {
	c := newCluster(t)
	l := c.open(1)
	if _, clustered := l.Counts(); clustered {
		t.Error("Counts returned true before Start")
	}
	c.adopt(l)
	if counts, clustered := l.Counts(); !clustered || counts.LeaderChanges < 1 {
		t.Errorf("after Start: ok = %v, counts = %+v, want true and a leader change", clustered, counts)
	}
}

// A ReadIndex round that gets no answer is repeated, and is counted in SlowReads.
func TestSlowReads(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.found(3)
		id, l := c.leader(0)
		c.fabric.isolate(id, true)
		ctx, cancel := context.WithCancel(t.Context())
		answered := make(chan error, 1)
		go func() {
			_, err := l.ReadIndex(ctx)
			answered <- err
		}()
		await.Until(t, "a slow read", func() bool {
			if len(answered) > 0 {
				t.Fatalf("answered by a majority of one: %v", <-answered)
			}
			counts, _ := l.Counts()
			return counts.SlowReads > 0
		})
		cancel()
		if err := <-answered; !errors.Is(err, context.Canceled) {
			t.Error(err)
		}
	})
}

// When the leader's tick is late, LateHeartbeats increases by the number of other members.
func TestLateHeartbeats(t *testing.T) {
	const interval = 100 * time.Millisecond
	n := &node{log: &Log{opts: Options{HeartbeatInterval: interval}}}
	n.conf.Store(&raftpb.ConfState{Voters: []uint64{1, 2, 3}, Learners: []uint64{4}})
	now := time.Unix(1, 0)
	for _, c := range []struct {
		state raft.StateType
		after time.Duration
		want  uint64
	}{
		{raft.StateFollower, time.Hour, 0},
		{raft.StateLeader, time.Hour, 0}, // the first heartbeat
		{raft.StateLeader, interval, 0},
		{raft.StateLeader, 2 * interval, 0},
		{raft.StateLeader, 2*interval + 1, 3},
		{raft.StateLeader, interval, 3},
		{raft.StateLeader, time.Second, 6},
		{raft.StateFollower, time.Second, 6},
		{raft.StateLeader, time.Second, 6},
	} {
		n.state, now = c.state, now.Add(c.after)
		if n.counts.tick(n, now); n.counts.late.Load() != c.want {
			t.Errorf("%v after %v: %d late heartbeats, want %d", c.state, c.after, n.counts.late.Load(), c.want)
		}
	}
}

// Each sync of the Raft log and each save of the database is reported.
func TestSyncsAndSavesAreReported(t *testing.T) {
	c := newCluster(t)
	var synced, flushed atomic.Int64
	o := c.options(1)
	o.Synced, o.Saved = func(time.Duration) { synced.Add(1) }, func(time.Duration) { flushed.Add(1) }
	l, err := Open(t.Context(), o)
	if err != nil {
		t.Fatal(err)
	}
	net, stopNet := c.network(l)
	defer stopNet()
	if err := errors.Join(l.Adopt(t.Context(), Identity{Cluster: 1, Member: 1}, ""), l.Start(net), l.AwaitLeader(t.Context())); err != nil {
		t.Fatal(err)
	}
	before := synced.Load()
	if err := l.Append(t.Context(), drivers.End{}, newBatch(3, 10)); err != nil {
		t.Fatal(err)
	}
	if synced.Load() <= before {
		t.Error("an append has not synced the Raft log")
	}
	if err := l.Close(); err != nil {
		t.Fatal(err)
	}
	if flushed.Load() == 0 {
		t.Error("no database save was reported")
	}
}

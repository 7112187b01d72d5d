package raft

import (
	"sync/atomic"
	"testing"
	"time"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"

	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

// Start closes the channel that Log.Leader returned, even if the two calls race.
func TestLeaderWhileStarting(t *testing.T) {
	for range 5000 {
		l, started := new(Log), make(chan struct{})
		go func() {
			defer close(started)
			n := new(node)
			n.leader.Store(1)
			l.node.Store(n)
			l.started.All()
		}()
		leader, _, _, changed := l.Leader()
		<-started
		if leader != 0 {
			continue
		}
		select {
		case <-changed:
		default:
			t.Fatal("the channel is still open after the start")
		}
	}
}

// Nobody may learn of a removal before the last member's disk has its commit.
func TestLeaderSyncsRemovalFirst(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.found(2)
		c.same(1, 2, c.put(10))
		var syncedFirst atomic.Bool
		for id := uint64(1); id <= 2; id++ {
			own, other := c.log(id), c.log(3-id)
			n := own.node.Load()
			slowSave := func(hs *raftpb.HardState, entries []*raftpb.Entry, sync bool) error {
				if n.state == raft.StateLeader && len(entries) == 0 && sync {
					time.Sleep(50 * time.Millisecond)
					syncedFirst.Store(own.Configured(3-id) && other.Configured(3-id))
				}
				return n.wal.Save(hs, entries, sync)
			}
			if err := n.do(t.Context(), func() { n.writeRaftLog = slowSave }); err != nil {
				t.Fatal(err)
			}
		}
		await.Until(t, "the removal", func() bool {
			id, l := c.leader(0)
			return l.Configure(t.Context(), []Member{{ID: id}}) == nil
		})
		if !syncedFirst.Load() {
			t.Error("a member has applied the removal before the leader has synced its commit")
		}
	})
}

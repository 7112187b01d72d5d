package raft

import (
	"sync/atomic"
	"time"

	"go.etcd.io/raft/v3"
)

// Counts holds this member's Raft metrics, counted since its start. Unlike Log.Status, Log.Counts does not block
// while the Raft loop waits for the disk.
type Counts struct {
	// Committed and Applied are the indexes of the last committed and the last applied Raft entry.
	Committed, Applied uint64
	// LeaderChanges counts how often this member learned of a new leader.
	LeaderChanges uint64
	// LateHeartbeats counts the heartbeats that this member sent more than one interval late.
	LateHeartbeats uint64
	// SlowReads counts the ReadIndex rounds that timed out and were repeated.
	SlowReads uint64
	// Installing is set while a fetched copy replaces the database.
	Installing bool
}

// Counts returns the metrics, or false before Start.
func (l *Log) Counts() (Counts, bool) {
	n := l.node.Load()
	if n == nil {
		return Counts{}, false
	}
	applied := n.applied.Load()
	return Counts{
		Committed: max(n.counts.committed.Load(), applied), Applied: applied, LeaderChanges: n.counts.leaders.Load(),
		LateHeartbeats: n.counts.late.Load(), SlowReads: n.counts.slowReads.Load(), Installing: n.counts.installing.Load(),
	}, true
}

type counts struct {
	committed, leaders, late, slowReads atomic.Uint64
	installing                          atomic.Bool
	beat                                time.Time // when the leader's last heartbeats went out; zero if it has sent none
}

// tick counts late heartbeats. As in etcd, a heartbeat is late if it follows the previous one by more than two intervals.
func (c *counts) tick(n *node, now time.Time) {
	if n.state != raft.StateLeader {
		c.beat = time.Time{}
		return
	}
	if !c.beat.IsZero() && now.Sub(c.beat) > 2*n.log.opts.HeartbeatInterval {
		conf := n.conf.Load()
		c.late.Add(uint64(len(conf.GetVoters()) + len(conf.GetLearners()) - 1))
	}
	c.beat = now
}

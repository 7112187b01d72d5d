package raft

import (
	"time"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"
)

// A member that is alone uses the same write path as any other member. But its entries are committed as soon as they are persisted,
// and it never waits for a message, a tick or an election. No other member needs its entries, so it also differs in these ways:
//
//   - It writes the Raft log with direct I/O (Log.openRaftLog).
//   - It compacts the Raft log early, and keeps no entries before the marker (Raft's snapshot; see cut.go).
//   - After a failed write to the Raft log, it refuses the batch and keeps running (node.refuseBatches, node.retryable).
//   - Open replays every persisted entry, even beyond the commit index on disk (recover.go).

// single reports whether there is no other member, not even a learner.
func (n *node) single() bool {
	conf := n.conf.Load()
	return onlyVoter(conf, n.id) && len(conf.GetLearners())+len(conf.GetLearnersNext()) == 0
}

// Alone reports whether this server is the only member of its cluster.
func (l *Log) Alone() bool {
	if n := l.node.Load(); n != nil {
		return n.single()
	}
	id := l.identity.Load()
	return id != nil && onlyVoter(l.known.conf, id.Member) && len(members(l.known.conf)) == 1
}

// updateLocalReads decides whether reads may skip Raft. Reads may do so if this member is the only voter and has applied every
// acknowledged write. If the member has been the only voter since it started, Open has applied those writes. Otherwise the member
// must first become the leader and apply an entry of its own term. The writes of all earlier leaders come before that entry.
//
// A learner hears of a commit before this member has applied it, and shows it to its watchers. Reads must wait for the loop meanwhile.
func (n *node) updateLocalReads() {
	only := onlyVoter(n.conf.Load(), n.id)
	n.onlyVoterSinceStart = n.onlyVoterSinceStart && only
	leadsAndIsCurrent := only && n.state == raft.StateLeader && n.appliedTerm == n.term.Load()
	current := n.onlyVoterSinceStart || leadsAndIsCurrent
	n.localReads.Store(current && n.applied.Load() >= n.sharedCommit)
}

// updateTicker stops the ticker while this member is the leader and alone. Otherwise it restarts the ticker.
// A round of reads may still wait for a member that has just left. Only a tick repeats that round.
func (n *node) updateTicker(tick *time.Ticker) {
	idle := n.single() && n.state == raft.StateLeader && len(n.reads.running) == 0
	if idle == n.tickless {
		return
	}
	n.tickless = idle
	if idle {
		tick.Stop()
		return
	}
	n.counts.beat = time.Time{}
	tick.Reset(n.log.opts.HeartbeatInterval)
}

// refuseBatches fails the appends whose entries could not be persisted. Raft still holds these entries, and node.persist will write them
// again. So refuseBatches turns them into no-ops by clearing their data. This is safe only if the member is alone, because otherwise
// another member may already have received the entries.
func (n *node) refuseBatches(entries []*raftpb.Entry, why error) {
	for _, e := range entries {
		if e.GetType() != raftpb.EntryNormal || len(e.Data) == 0 {
			continue
		}
		if c, err := decodeCommand(e.Data); err == nil && n.waiters[c.batch.ID] != nil {
			n.waiters[c.batch.ID] <- why
			delete(n.waiters, c.batch.ID)
		}
		e.Data = nil
	}
}

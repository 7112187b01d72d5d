package raft

import (
	"time"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"
)

// A member that is alone takes the same way as any other: its entries go to the Raft log, and count once they are on disk. But nobody else can lead or agree to
// anything, so it waits for no message, no tick and no election.

// alone reports whether there is no other member, not even a learner.
func (n *node) alone() bool {
	conf := n.conf.Load()
	return onlyVoter(conf, n.id) && len(members(conf)) == 1
}

// Alone reports whether this server is the only member of its cluster.
func (l *Log) Alone() bool {
	if n := l.node.Load(); n != nil {
		return n.alone()
	}
	id := l.identity.Load()
	return id != nil && onlyVoter(l.known.conf, id.Member) && len(members(l.known.conf)) == 1
}

// updateLocalReads sets localReads: this member has applied all writes that were ever acknowledged. That is true for a member that is the only voter since its start, because Open
// took in all of its disk. A member that became the only voter later must first apply an entry of its own term: all acknowledged writes of earlier leaders come before it.
func (n *node) updateLocalReads() {
	only := onlyVoter(n.conf.Load(), n.id)
	n.onlyVoterSinceStart = n.onlyVoterSinceStart && only
	n.localReads.Store(n.onlyVoterSinceStart || only && n.state == raft.StateLeader && n.appliedTerm == n.term.Load())
}

// pace stops the ticks of a member that leads alone, and lets them go on when there is another one.
func (n *node) pace(tick *time.Ticker) {
	idle := n.alone() && n.state == raft.StateLeader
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

// refuse takes back entries that could not be written, if no other member has them. It answers the waiting appends at once, and leaves empty entries.
func (n *node) refuse(entries []*raftpb.Entry, why error) {
	if !n.alone() {
		return
	}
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

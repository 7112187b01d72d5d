package raft

import (
	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"
)

// The code below starts an election early: if the leader's process has ended (CLUSTER.md, "A leader that has ended"), or if nobody else can win.

const (
	// refusalTicks is how long a refused connection counts. The network dials several times within it at first.
	refusalTicks = 8
	// missedTicks is the fewest ticks of silence that span a whole heartbeat interval.
	missedTicks = 2
)

// Refused tells the log that nothing listens at a member's address.
func (l *Log) Refused(id uint64) {
	if n := l.node.Load(); n != nil {
		n.post(func() { n.refused[id] = refusalTicks })
	}
}

// lastLeader is the sender and the term of the newest heartbeat or entries.
type lastLeader struct{ id, term uint64 }

// campaignEarly is called at each tick. It asks only for pre-votes, which a member that still hears the leader does not give.
func (n *node) campaignEarly() {
	ended := n.refused[n.led.id] > 0 && n.unled >= missedTicks && n.led.term == n.rn.BasicStatus().GetTerm()
	if ended && n.log.opts.PreVote && n.abstaining == 0 && n.state != raft.StateLeader && isVoter(n.conf.Load(), n.id) {
		_ = n.rn.Campaign() // fails only for messages of other members
	}
	for id := range n.refused {
		if n.refused[id]--; n.refused[id] == 0 {
			delete(n.refused, id)
		}
	}
}

// campaignAfterRefusal is called after Raft has handled a request for a vote. If one of two voters refuses the other for its older log,
// only the first can lead. Without pre-votes each such request restarts its timer, so it might wait for many election timeouts.
func (n *node) campaignAfterRefusal(m *raftpb.Message) {
	s := n.rn.BasicStatus()
	if m.GetFrom() == n.partner() && s.GetTerm() == m.GetTerm() && s.GetVote() == raft.None && s.Lead == raft.None {
		_ = n.rn.Campaign() // fails only for messages of other members
	}
}

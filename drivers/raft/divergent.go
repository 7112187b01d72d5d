package raft

import (
	"fmt"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"
)

// Logs can diverge: members that lost their data may bootstrap the cluster again while a member with the old log is down. Raft does not
// notice when that member returns, because Raft assumes that committed entries are equal everywhere. The leader notices if the member
// acknowledges entries that the leader lacks (isDivergent). The member notices if a command does not fit its log (applyToTail).

// isDivergent reports whether m or an earlier message proves that the sender's log differs from this leader's.
func (n *node) isDivergent(m *raftpb.Message) bool {
	if n.divergent[m.GetFrom()] {
		return true
	}
	if n.state != raft.StateLeader || m.GetType() != raftpb.MsgAppResp || m.GetReject() || m.GetTerm() != n.rn.BasicStatus().GetTerm() {
		return false
	}
	if last, err := n.wal.LastIndex(); err != nil || m.GetIndex() <= last {
		return false
	}
	n.divergent[m.GetFrom()] = true
	n.logger.Error("a member has writes that this cluster never had: the cluster was founded again without it, and that member may have the only copy of the data. It is ignored. Keep its data directory, and compare the keys of both", "member", fmt.Sprintf("%x", m.GetFrom()))
	return true
}

// send sends messages, except those to divergent members.
func (n *node) send(messages []*raftpb.Message) {
	if len(n.divergent) > 0 {
		known := make([]*raftpb.Message, 0, len(messages))
		for _, m := range messages {
			if !n.divergent[m.GetTo()] {
				known = append(known, m)
			}
		}
		messages = known
	}
	n.net.Send(messages)
}

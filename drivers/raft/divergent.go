package raft

import (
	"fmt"
	"slices"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"

	"github.com/keelson-io/keelson/drivers"
)

// The logs of two members can diverge. Suppose that some members lose their data and bootstrap the cluster again, while a member with
// the old log is down. When that member returns, Raft notices nothing: it assumes that committed entries are equal everywhere. So
// this package has four checks. The leader checks whether a member acknowledges entries that the leader lacks (isDivergent). A
// follower checks the leader's terms for its committed entries (checkCommitted). Each member checks whether a command is consistent
// with the member's own log (applyToTail), and whether a copy continues it (copycheck.go).
//
// No check shows which side has the old data. The member that kept its disk may lead or follow, and its log may be the longer or the
// shorter one. So all give the same advice, and never tell a member to go on alone.

const refounded = "Perhaps members that had lost their data bootstrapped the cluster again, or a quorum of the members runs on old copies of their disks. " +
	"Only a member that kept its disk has the old data. " +
	"Stop all members, keep every data directory, and continue with that member: see \"If empty members have founded the cluster again\" in docs/emergencies/no-leader.md"

// isDivergent reports whether m or an earlier message proves that the sender's log differs from this leader's.
func (n *node) isDivergent(m *raftpb.Message) bool {
	if n.divergent[m.GetFrom()] {
		return true
	}
	acknowledges := n.state == raft.StateLeader && m.GetType() == raftpb.MsgAppResp && !m.GetReject()
	if !acknowledges || m.GetTerm() != n.rn.BasicStatus().GetTerm() {
		return false
	}
	if last, err := n.wal.LastIndex(); err != nil || m.GetIndex() <= last {
		return false
	}
	n.divergent[m.GetFrom()] = true
	n.logger.Error("a member has writes that this cluster never had, and is ignored. "+refounded, "member", fmt.Sprintf("%x", m.GetFrom()))
	if tell := n.log.opts.Diverged; tell != nil {
		tell(m.GetFrom())
	}
	return true
}

// checkCommitted fails if a MsgApp has another term for an entry that this member has committed. Raft acknowledges such entries unseen.
// The member would then serve its own history, and reject the next MsgApp without end.
//
// The check is only for a message that reaches the commit index. A leader with a shorter log notices by itself (isDivergent).
func (n *node) checkCommitted(m *raftpb.Message) error {
	first, commit := m.GetIndex(), n.hard.GetCommit()
	reachesCommit := first <= commit && commit <= first+uint64(len(m.Entries))
	if !reachesCommit || m.GetTerm() < n.term.Load() {
		return nil
	}
	for index, theirs := first, m.GetLogTerm(); index <= commit; index++ {
		if index > first {
			theirs = m.Entries[index-first-1].GetTerm()
		}
		if own, err := n.wal.Term(index); err == nil && own != theirs {
			return fmt.Errorf("%w: this member has committed entry %d of Raft's log in term %d, and the leader has it from term %d. %s",
				drivers.ErrDiverged, index, own, theirs, refounded)
		}
	}
	return nil
}

// send sends messages, except those to divergent members.
func (n *node) send(messages []*raftpb.Message) {
	if len(n.divergent) > 0 {
		messages = slices.DeleteFunc(slices.Clone(messages), func(m *raftpb.Message) bool { return n.divergent[m.GetTo()] })
	}
	n.net.Send(messages)
	for _, m := range messages {
		n.log.opts.Machine.Announce(m)
	}
}

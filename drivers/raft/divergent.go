package raft

import (
	"fmt"
	"slices"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/sqlite"
)

// The logs of two members can diverge. Suppose that some members lose their data and bootstrap the cluster again, while a member with
// the old log is down. When that member returns, Raft notices nothing: it assumes that committed entries are equal everywhere. So
// this package has four checks. The leader checks whether a member acknowledges entries that the leader lacks (isDivergent). A
// follower checks the leader's terms for its committed entries (checkCommitted). Each member checks whether a command is consistent
// with the member's own log (applyToTail), and whether a copy continues it.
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

// The code below keeps a copy from replacing a database that has other writes (R11).

// A CopyJudge reads one copy of another member's database while it arrives. It can tell two histories apart by their entries, where a scrub
// has removed the batch that would show it.
type CopyJudge interface {
	// Add takes the next entry, without its value. It must not keep the entry's bytes. An error interrupts the copy.
	Add(*drivers.Entry) error
	// Lacks names the writes of this member that the whole copy lacks, or returns "". It must not block.
	Lacks(end drivers.End) string
}

// copyCheck compares a copy with this member's log.
type copyCheck struct {
	// own is where this member's log ended when the fetch began. The flag "replaced" is set if the copy has another batch there.
	own      drivers.End
	replaced bool
	judge    CopyJudge // may be nil
}

func (l *Log) newCopyCheck() (v copyCheck) {
	v.own, _ = l.tail.ends()
	if l.opts.NewCopyJudge != nil {
		v.judge = l.opts.NewCopyJudge()
	}
	return v
}

func (v *copyCheck) add(rows []sqlite.Row) error {
	var e drivers.Entry
	for i := range rows {
		r := &rows[i]
		if r.Position == v.own.Position {
			v.replaced = !r.Closes(v.own.Batch)
		}
		if v.judge == nil {
			continue
		}
		e.Position, e.Kind, e.Meta = r.Position, r.Kind, r.Meta
		if err := v.judge.Add(&e); err != nil {
			return err
		}
	}
	return nil
}

// check is called for a whole copy, just before it is installed.
func (v *copyCheck) check(end drivers.End) error {
	if v.judge != nil {
		if writes := v.judge.Lacks(end); writes != "" {
			return fmt.Errorf("%w: this member has %s, which the leader's database lacks. %s", drivers.ErrDiverged, writes, refounded)
		}
	}
	if v.replaced {
		return fmt.Errorf("%w: the leader's database has another batch at position %d. %s", drivers.ErrDiverged, v.own.Position, refounded)
	}
	return nil
}

package raft

import (
	"cmp"
	"errors"
	"fmt"
	"slices"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/raft/internal/wal"
)

// The code below decides what a member does if its Raft log is damaged, or may have lost its end. See DESIGN.md, "The end of the Raft log".

// withRemedy adds the paths and a remedy to an error about damage in the Raft log. It returns other errors unchanged.
func (l *Log) withRemedy(err error) error {
	switch {
	case !errors.Is(err, drivers.ErrCorrupt):
		return err
	case errors.Is(err, errForeign):
		return fmt.Errorf("%w (%s). Check --data-dir and --wal-dir", err, l.paths())
	case errors.Is(err, errGap):
		return fmt.Errorf("%w (%s). %s Otherwise the database was cut off. %s %s", err, l.paths(), goBackToCopy, runRepair, joinAgain)
	case errors.Is(err, wal.ErrMixed):
		return fmt.Errorf("%w (%s). %s %s %s", err, l.paths(), goBackToCopy, keepNewer, joinAgain)
	}
	return fmt.Errorf("%w. %s %s", err, runRepair, joinAgain)
}

const runRepair = "Run keelson repair with this --data-dir and --wal-dir: it says what can be saved, and changes nothing without --apply."

func (l *Log) paths() string {
	return fmt.Sprintf("the database is %s, and the Raft log is in %s", l.opts.Database.Path, l.opts.Dir)
}

// EndUncertain reports whether the Raft log may have lost acknowledged writes at its end. Open has then logged a warning. A crash alone
// loses no acknowledged write. But it can leave an end that looks the same as one that the disk has damaged.
func (l *Log) EndUncertain() bool { return l.endUncertain }

// noteDoubt warns if the end of the Raft log is uncertain. Call it after the replay.
func (l *Log) noteDoubt() {
	d := l.wal.Doubt()
	if d == nil {
		return
	}
	l.endUncertain = true
	end, _ := l.tail.ends()
	l.logger.Warn("the end of the Raft log is uncertain", "file", d.Path, "offset", d.Offset, "reason", d.Why, "last-certain-position", end.Position)
}

// closeRaftLog closes the Raft log after the loop has ended. It leaves no stop note while a doubt about the end still matters, because
// the note would hide that doubt from the next start.
func (l *Log) closeRaftLog() error {
	n := l.node.Load()
	neverStarted := n == nil && l.wal.Doubt() != nil
	unconfirmed := n != nil && (n.abstaining > 0 || n.lost != nil) // no leader has confirmed the end yet, or one has disproved it
	if neverStarted || unconfirmed {
		return l.wal.Close()
	}
	return l.wal.Stop(l.savedAtStop())
}

// abstainTimeouts is the number of election timeouts for which a member with an uncertain end stays out of elections. That is enough
// for the other members to elect a leader. The limit is needed because a power failure can leave all members uncertain.
const abstainTimeouts = 3

// beginAbstaining keeps a member with an uncertain end out of elections. Its vote could elect a member that lacks an acknowledged
// write. With fewer than three voters, every voter has all such writes.
func (n *node) beginAbstaining() {
	if n.log.endUncertain && len(n.conf.Load().GetVoters()) >= 3 {
		n.abstaining = abstainTimeouts * n.log.opts.electionTicks()
	}
}

// tickAbstaining replaces Raft's tick while the member abstains, so that it starts no election. A learner logs nothing, because it has
// no vote. It abstains all the same, because the entry that promoted it may be among the lost ones.
func (n *node) tickAbstaining() {
	if n.abstaining--; n.abstaining == 0 && slices.Contains(n.conf.Load().GetVoters(), n.id) {
		n.logger.Warn("no leader has confirmed the end of this member's Raft log; the member now takes part in elections, although it may lack writes that it has acknowledged")
	}
}

// admits reports whether Raft may see a message, given that this member may have lost entries. It sets n.lost if m proves such a loss.
func (n *node) admits(m *raftpb.Message) bool {
	switch m.GetType() {
	case raftpb.MsgVote, raftpb.MsgPreVote, raftpb.MsgTimeoutNow:
		return n.abstaining == 0
	case raftpb.MsgApp:
		if err := cmp.Or(n.checkCommitted(m), n.checkTakeoverKnown(m)); err != nil {
			n.lost = err
			return false
		}
	case raftpb.MsgHeartbeat:
		if m.GetTerm() < n.rn.BasicStatus().GetTerm() {
			break
		}
		// A heartbeat's commit index is never above the last entry that this member has acknowledged to the sender.
		if last, err := n.wal.LastIndex(); err == nil && m.GetCommit() > last {
			n.lost = fmt.Errorf("%w: the Raft log in %s ends at entry %d, but this member has acknowledged entry %d. Remove this member from the cluster, empty its data directory and add it again",
				drivers.ErrCorrupt, n.log.opts.Dir, last, m.GetCommit())
			return false
		}
		if n.abstaining > 0 {
			// A committed entry of the leader's own term comes after everything that earlier leaders have committed.
			if term, err := n.wal.Term(m.GetCommit()); err == nil && term == m.GetTerm() {
				n.abstaining = 0
			}
		}
	}
	return true
}

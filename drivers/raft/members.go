package raft

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"
	"go.etcd.io/raft/v3/tracker"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/damage"
)

// Member is a voter or a learner in Raft's configuration. A learner receives entries but does not vote.
type Member struct {
	ID      uint64
	Learner bool
}

// Progress is the leader's view of a member.
type Progress struct {
	// Match is the last index at which the member's Raft log is known to match the leader's.
	Match uint64
	// Active is set if the member has answered recently, or if the leader was elected less than an election timeout ago.
	Active bool
	// Copying is set if the member needs a copy of the database.
	Copying bool
}

// Status is this member's Raft state. It is zero before Start.
type Status struct {
	ID, Leader, Term uint64
	// Last, Commit and Applied are the indexes of the last persisted, committed and applied Raft entry.
	Last, Commit, Applied uint64
	// LastTerm is the term of the entry at Last.
	LastTerm uint64
	Members  []Member
	// Progress is keyed by member ID. It is empty on a follower.
	Progress map[uint64]Progress
}

// Status returns the current Raft state.
func (l *Log) Status(ctx context.Context) (Status, error) {
	n := l.node.Load()
	if n == nil {
		return Status{}, nil
	}
	var s Status
	if err := n.do(ctx, func() { s = n.status() }); err != nil {
		return Status{}, err // do not return s: the Raft loop may still write to it
	}
	return s, nil
}

// Applied returns the index of the last applied Raft entry, or 0 before Start. It does not block.
func (l *Log) Applied() uint64 {
	if n := l.node.Load(); n != nil {
		return n.applied.Load()
	}
	return 0
}

func (n *node) status() Status {
	b := n.rn.BasicStatus()
	s := Status{
		ID: n.id, Leader: b.Lead, Term: b.GetTerm(), Commit: b.GetCommit(), Applied: n.applied.Load(),
		Members: members(n.conf.Load()), Progress: map[uint64]Progress{},
	}
	s.Last, _ = n.wal.LastIndex() // reads memory and cannot fail
	s.LastTerm, _ = n.wal.Term(s.Last)
	if n.state == raft.StateLeader {
		n.rn.WithProgress(func(id uint64, _ raft.ProgressType, pr tracker.Progress) {
			s.Progress[id] = Progress{Match: pr.Match, Active: n.active(id), Copying: pr.State == tracker.StateSnapshot}
		})
	}
	return s
}

// countSilence counts the ticks for which each member has been inactive (n.silent). Raft's RecentActive flag is not enough, because
// Raft clears the flag after every election timeout.
func (n *node) countSilence() {
	if n.state != raft.StateLeader {
		clear(n.silent)
		return
	}
	n.rn.WithProgress(func(id uint64, _ raft.ProgressType, pr tracker.Progress) {
		if pr.RecentActive || id == n.id {
			n.silent[id] = 0
			return
		}
		n.silent[id]++
	})
}

// active reports whether the leader has heard from a member recently.
func (n *node) active(id uint64) bool { return n.silent[id] < n.log.opts.electionTicks() }

// members returns the members of conf, sorted by ID.
func members(conf *raftpb.ConfState) []Member {
	var out []Member
	for _, id := range conf.GetVoters() {
		out = append(out, Member{ID: id})
	}
	for _, id := range slices.Concat(conf.GetLearners(), conf.GetLearnersNext()) {
		out = append(out, Member{ID: id, Learner: true})
	}
	slices.SortFunc(out, func(a, b Member) int { return cmp.Compare(a.ID, b.ID) })
	return out
}

// Identity returns this member's identity, or false if there is no Raft log yet.
func (l *Log) Identity() (Identity, bool) {
	if id := l.identity.Load(); id != nil {
		return *id, true
	}
	return Identity{}, false
}

// ErrRemoved means that the member's own Raft log records its removal.
var ErrRemoved = errors.New("the member has been permanently removed from the cluster")

// Removed returns a channel that is closed when this member is removed from the configuration. The channel is nil before Start.
// If the removed member is restarted, Start returns ErrRemoved.
func (l *Log) Removed() <-chan struct{} {
	if n := l.node.Load(); n != nil {
		return n.removed
	}
	return nil
}

// Failed returns a channel that is closed when the Raft loop ends with a permanent error. The member then needs a restart, and Failure
// returns the error. A disk error that is being retried does not close the channel. The channel is nil before Start.
func (l *Log) Failed() <-chan struct{} {
	if n := l.node.Load(); n != nil {
		return n.failed
	}
	return nil
}

// Configured reports whether a member is in Raft's applied configuration. If so, Raft may still need its vote, even to commit its removal.
func (l *Log) Configured(id uint64) bool {
	n := l.node.Load()
	return n != nil && isMember(n.conf.Load(), id)
}

// Members returns Raft's applied configuration, or nil before Start unless the log is read-only. It does not block.
func (l *Log) Members() []Member {
	if n := l.node.Load(); n != nil {
		return members(n.conf.Load())
	}
	if _, there := l.Identity(); there && l.opts.Database.ReadOnly {
		return members(l.known.conf)
	}
	return nil
}

// ConfigMatches reports whether this member's applied configuration matches want. It does not contact other members.
func (l *Log) ConfigMatches(want []Member) bool {
	n := l.node.Load()
	return n != nil && nextChange(n.conf.Load(), n.id, want) == nil
}

// Failure returns the error that currently prevents writes, or nil. A disk error, such as a full disk, is cleared when a retry
// succeeds. An error that has ended the Raft loop is permanent; see Failed.
func (l *Log) Failure() error {
	if err := l.appendFailure(); err != nil || !l.inReserve.Load() {
		return err
	}
	return errReserve
}

// appendFailure is Failure without the disk's reserve, in which appends still work.
func (l *Log) appendFailure() error {
	if n := l.node.Load(); n != nil {
		if p := n.failure.Load(); p != nil {
			return *p
		}
	}
	if err := l.ReadFailure(); damage.WhollyUnreadable(err) {
		return err
	}
	return l.unwritable()
}

// ReadFailure is sqlite.Log.ReadFailure, for the database.
func (l *Log) ReadFailure() error { return l.current.Load().ReadFailure() }

// ConfigureIn changes Raft's configuration to the given members, one member at a time, and waits until this member has applied the
// changes. On a follower it returns drivers.ErrNotLeader, unless no change is needed.
//
// If there are other voters, a leader does not remove itself. It makes the other changes, and then transfers the leadership. If the
// leader did remove itself, it could leave before the others learn that its removal is committed. They would still count the old leader
// as a voter, and might lack a majority.
//
// It proposes changes only in the given term. In a later term, the caller's member list may be out of date.
func (l *Log) ConfigureIn(ctx context.Context, term uint64, want []Member) error {
	n := l.node.Load()
	if n == nil {
		return drivers.ErrNotLeader
	}
	for {
		confChanged, changed := n.confChanged.Next(), n.changed.Next()
		var done bool
		var err error
		if derr := n.do(ctx, func() { done, err = n.change(term, want) }); derr != nil {
			return derr
		}
		if errors.Is(err, errLeaves) {
			if err := l.Resign(ctx, func(uint64) bool { return true }); err != nil && !errors.Is(err, drivers.ErrNoQuorum) {
				return err
			}
			continue
		}
		if done || err != nil {
			return err
		}
		select {
		case <-confChanged:
		case <-changed:
		case <-time.After(configureRetryDelay): // propose again: Raft ignores a change while another one is pending
		case <-ctx.Done():
		case <-n.done:
		}
		if err := ctx.Err(); err != nil {
			return err
		}
	}
}

const configureRetryDelay = 500 * time.Millisecond

// errLeaves means that the only remaining change removes the leader. The next leader must make that change.
var errLeaves = errors.New("raft: the leader is to leave")

// change proposes one change that brings the configuration closer to the wanted members. It returns true if no change is needed.
func (n *node) change(term uint64, want []Member) (done bool, err error) {
	cc := nextChange(n.conf.Load(), n.id, want)
	if cc == nil {
		return true, nil
	}
	if n.state != raft.StateLeader || n.rn.BasicStatus().GetTerm() != term {
		return false, drivers.ErrNotLeader
	}
	if cc.GetNodeId() == n.id && cc.GetType() == raftpb.ConfChangeRemoveNode {
		if onlyVoter(n.conf.Load(), n.id) {
			return false, drivers.ErrNoQuorum // Raft would panic
		}
		return false, errLeaves
	}
	err = n.rn.ProposeConfChange(cc)
	if errors.Is(err, raft.ErrProposalDropped) {
		return false, drivers.ErrNotLeader
	}
	return false, err
}

// nextChange returns the next change that brings conf closer to the wanted members, or nil if they match. If this member must be
// removed, that change comes last.
func nextChange(conf *raftpb.ConfState, self uint64, want []Member) *raftpb.ConfChange {
	have := members(conf)
	for _, m := range want {
		i := slices.IndexFunc(have, func(h Member) bool { return h.ID == m.ID })
		switch {
		case m.Learner && i < 0:
			return confChange(raftpb.ConfChangeAddLearnerNode, m.ID)
		case !m.Learner && (i < 0 || have[i].Learner):
			return confChange(raftpb.ConfChangeAddNode, m.ID)
		}
	}
	var last *raftpb.ConfChange
	for _, h := range have {
		if slices.ContainsFunc(want, func(m Member) bool { return m.ID == h.ID }) {
			continue
		}
		cc := confChange(raftpb.ConfChangeRemoveNode, h.ID)
		if h.ID != self {
			return cc
		}
		last = cc
	}
	return last
}

func confChange(t raftpb.ConfChangeType, id uint64) *raftpb.ConfChange {
	return &raftpb.ConfChange{Type: &t, NodeId: &id}
}

// Deliver queues a message from another member, and never blocks. If the inbox is full, the message is dropped; see ErrBusy.
func (l *Log) Deliver(m *raftpb.Message) error {
	n := l.node.Load()
	if n == nil {
		return drivers.ErrNotLeader
	}
	select {
	case <-n.done:
		return n.ended()
	default:
		return n.inbox.push(m)
	}
}

// Unreachable tells Raft that a message to a member could not be sent.
func (l *Log) Unreachable(id uint64) {
	if n := l.node.Load(); n != nil {
		n.post(func() { n.rn.ReportUnreachable(id) })
	}
}

// SnapshotLost tells Raft that a member may have missed a MsgSnap. It does nothing if the member is already fetching a database copy from
// this leader. That member will need the Raft entries that are newer than the copy. If Raft were told that the MsgSnap was lost, the
// leader might remove those entries.
func (l *Log) SnapshotLost(id uint64) {
	n := l.node.Load()
	if n == nil {
		return
	}
	n.post(func() {
		if !l.copies.fetches(id) {
			n.rn.ReportSnapshot(id, raft.SnapshotFailure)
		}
	})
}

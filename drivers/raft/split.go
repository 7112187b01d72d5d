package raft

import (
	"cmp"
	"slices"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/keelson-io/keelson/drivers"
)

// Split is the end of a member's Raft log before ForceNew. The member goes on with the entries up to there, and with no others.
type Split struct {
	// Term and Index identify the last entry.
	Term, Index uint64
	// Commit is the last index that the member knew to be committed. Up to there, all members have the same entries.
	Commit uint64
}

// Split returns the end of the Raft log, or the zero Split if there is no Raft log. Call it before ForceNew and Start.
func (l *Log) Split() Split {
	if l.wal == nil {
		return Split{}
	}
	s := Split{Commit: l.known.last.index}
	s.Index, _ = l.wal.LastIndex() // reads memory and cannot fail
	s.Term, _ = l.wal.Term(s.Index)
	return s
}

// WroteAfter reports whether this member may have a committed entry that matches, and that the member with the given Split lacks.
// Raft entries that are not known to be committed count too: the cluster may have acknowledged them just before a crash. If the Raft
// log does not reach back to the Split, the result is true. Call WroteAfter before Start. The log may be read-only.
func (l *Log) WroteAfter(s Split, match func(drivers.Entry) bool) bool {
	own := l.Split()
	if l.wal == nil {
		return true
	}
	if cmp.Or(cmp.Compare(own.Term, s.Term), cmp.Compare(own.Index, s.Index)) <= 0 {
		return false // Raft's rule for votes: the other log has all that is committed in this one
	}
	shared := s.Commit
	if term, err := l.wal.Term(s.Index); err == nil && term == s.Term {
		shared = s.Index
	}
	for next := shared + 1; next <= own.Index; {
		entries, err := l.wal.Entries(next, own.Index+1, flushBytes)
		if err != nil {
			return true
		}
		next += uint64(len(entries))
		for _, e := range entries {
			if e.GetType() != raftpb.EntryNormal || len(e.Data) == 0 {
				continue
			}
			if c, err := decodeCommand(e.Data); err != nil || slices.ContainsFunc(c.batch.Entries, match) {
				return true
			}
		}
	}
	return false
}

// heldBack reports whether Options.MayVote keeps a message from Raft. A member that follows a leader is not held back: it must be able
// to take over from that leader.
func (n *node) heldBack(m *raftpb.Message) bool {
	switch m.GetType() {
	case raftpb.MsgHeartbeat, raftpb.MsgApp:
		n.followed = true
	case raftpb.MsgVote, raftpb.MsgPreVote, raftpb.MsgVoteResp, raftpb.MsgPreVoteResp:
		return !n.followed && n.log.opts.MayVote != nil && !n.log.opts.MayVote()
	}
	return false
}

package raft

import (
	"cmp"
	"errors"
	"slices"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/raft/internal/wal"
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
	return l.hasEntry(shared, own.Index, match)
}

// LoadUnapplied passes on the batches of the Raft log that would follow the given end of the log, if they were committed. It returns the
// end that the log would then have. Call it before Start.
func (l *Log) LoadUnapplied(end drivers.End, fn func([]drivers.Entry) error) (drivers.End, error) {
	if l.wal == nil {
		return end, errors.New("there is no Raft log")
	}
	var failed error
	own := l.Split()
	err := eachCommand(l.wal, own.Commit+1, own.Index, func(c command) bool {
		switch {
		case c.after == end:
			end = drivers.End{Position: end.Position + int64(len(c.batch.Entries)), Batch: c.batch.ID}
			failed = fn(c.batch.Entries)
		case c.after.Position >= end.Position: // an earlier one is in the log already, or has lost a conflict
			failed = drivers.ErrDiverged
		}
		return failed == nil
	})
	return end, errors.Join(err, failed)
}

// hasEntry reports whether a command after one index, and up to another, may have an entry that matches.
func (l *Log) hasEntry(after, last uint64, match func(drivers.Entry) bool) (found bool) {
	err := eachCommand(l.wal, after+1, last, func(c command) bool {
		found = slices.ContainsFunc(c.batch.Entries, match)
		return !found
	})
	return found || err != nil
}

// Unapplied returns the ends of the batches in the Raft log that this member has not applied yet. The cluster may have committed them:
// a member learns that from its leader, and forgets it in a crash. The result is incomplete if the Raft log cannot be read.
func (l *Log) Unapplied() (ends []drivers.End) {
	w := l.replayed.Load()
	if w == nil {
		return nil
	}
	last, _ := w.LastIndex() // reads memory and cannot fail
	_ = eachCommand(w.WAL, max(w.index, l.Applied())+1, last, func(c command) bool {
		ends = append(ends, c.end())
		return true
	})
	return ends
}

// eachCommand calls fn for the commands from first to last, until it returns false.
func eachCommand(w *wal.WAL, first, last uint64, fn func(command) bool) error {
	for first <= last {
		entries, err := w.Entries(first, last+1, flushBytes)
		if err != nil {
			return err
		}
		first += uint64(len(entries))
		for _, e := range entries {
			if e.GetType() != raftpb.EntryNormal || len(e.Data) == 0 {
				continue
			}
			if c, err := decodeCommand(e.Data); err != nil || !fn(c) {
				return err
			}
		}
	}
	return nil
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

// distrusts reports whether Options.MayFollowStranger keeps a message from Raft. An unknown leader may have joined while this member was
// down. But it may also lead another history, in which this member's ID went on alone.
func (n *node) distrusts(m *raftpb.Message) bool {
	switch m.GetType() {
	case raftpb.MsgHeartbeat, raftpb.MsgApp, raftpb.MsgSnap:
		may, conf := n.log.opts.MayFollowStranger, n.conf.Load()
		// This is a leader that the member's configuration lacks, and the member has followed nobody since its start.
		fromStranger := !n.followed && isMember(conf, n.id) && !isMember(conf, m.GetFrom())
		return fromStranger && may != nil && !may()
	}
	return false
}

package raft

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"slices"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/drivers/raft/internal/wal"
	"github.com/keelson-io/keelson/drivers/sqlite"
)

// ForceNew makes this member the only member of its cluster. Use it when a majority of the members is permanently lost. Every Raft
// entry is treated as committed, because the entry may have been acknowledged. Call ForceNew before Start. Nothing changes if the
// callback returns an error, or if the Raft log shows that the member was removed (ErrRemoved).
//
// Open itself may change files. To avoid that, first call ForceNew on a read-only log with Options.AcceptMixed. It then only makes the
// checks, and returns drivers.ErrReadOnly if they pass.
//
// If the process ends before it calls EndForcing, Start fails until ForceNew is called again. A normal start would be unsafe. The
// member list that is stored in the log still names the other members, but the database may have batches that those members never
// committed.
func (l *Log) ForceNew(ctx context.Context, may func(Identity) error) error {
	id := l.wal.Identity()
	if l.known.removed {
		return removedError(id)
	}
	if err := may(id); err != nil {
		return err
	}
	if l.opts.Database.ReadOnly {
		return drivers.ErrReadOnly
	}
	if err := l.createForcingFile(); err != nil {
		return err
	}
	if err := l.replay(ctx, &l.known, func() bool { return true }); err != nil {
		return err
	}
	if err := l.saveAll(ctx); err != nil { // save first: the new Raft log will not have these entries (R2)
		return err
	}
	if l.reservedFile.Load() { // the new Raft log will lack the note of relaxed writes too, so the database must have it
		if err := l.Reserve(ctx); err != nil {
			return err
		}
	}
	hs, _, err := l.wal.InitialState()
	if err != nil {
		return err
	}
	end, hash := l.tail.ends()
	l.logger.Warn("this member becomes the only member of its cluster", "member", fmt.Sprintf("%x", id.Member), "position", end.Position)
	_, mark := l.flushedEnd()
	// The new Raft log must begin after the last Raft entry that the database has. Otherwise Open would skip the new entries, because
	// their indexes would look already applied.
	inDB, _ := decodeMark(mark)
	at := entryID{max(l.known.last.index, inDB.index, 1), max(l.known.last.term, inDB.term, hs.GetTerm()) + 1}
	if err := l.wal.Close(); err != nil {
		return err
	}
	if err := wal.Replace(l.opts.wal(), id, marker(at, &raftpb.ConfState{Voters: []uint64{id.Member}}, end, hash)); err != nil {
		return err
	}
	l.forced = true
	return l.openRaftLog(ctx)
}

// EndForcing completes ForceNew or ForceNewFromDatabase. Before calling EndForcing, remove the other members from the member list that
// is stored in the log.
func (l *Log) EndForcing() error { return datadir.Remove(l.forcing()) }

// HadRaftLog reports whether the database was used with a Raft log. If so, the newest acknowledged writes may be only in that log.
func (l *Log) HadRaftLog() bool {
	_, mark := l.flushedEnd()
	return mark != sqlite.Mark{}
}

// LostRaftLog reports whether the database was used with a Raft log that is now missing.
func (l *Log) LostRaftLog() bool {
	_, there := l.Identity()
	return !there && l.HadRaftLog()
}

// ForceNewFromDatabase is like ForceNew for a member that has lost its Raft log. The data in the database is kept.
func (l *Log) ForceNewFromDatabase(id Identity) error {
	end, _ := l.flushedEnd()
	l.logger.Warn("this member has lost its Raft log; it becomes the only member of its cluster, with the data of its database", "member", fmt.Sprintf("%x", id.Member), "position", end.Position)
	if err := l.createForcingFile(); err != nil {
		return err
	}
	l.forced = true
	return l.Adopt(l.ctx, id, "")
}

// forcing returns the path of the file that marks an unfinished ForceNew or ForceNewFromDatabase. EndForcing deletes the file.
func (l *Log) forcing() string { return datadir.Forcing.Beside(l.opts.Dir) }

// IsForcing reports whether a ForceNew of the Raft log in dir was interrupted.
func IsForcing(dir string) bool {
	_, err := os.Stat(datadir.Forcing.Beside(dir))
	return err == nil
}

func (l *Log) createForcingFile() error {
	if err := datadir.WriteFile(l.forcing(), nil); err != nil {
		return fmt.Errorf("note that a new cluster is forced: %w", err)
	}
	return nil
}

var errForcing = errors.New("making this member the only one of its cluster was interrupted: start it again with --force-new-cluster")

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

// The code below raises the term, for a store whose clients may have seen a higher one. Raft allows a member to enter any later term at any
// time, and the other members follow, whatever their release. No entry changes, so members that have restored separately still agree.

// StoredTerm returns the term that the Raft log has, or 0 if there is no Raft log. Call it only before Start.
func (l *Log) StoredTerm() uint64 {
	if l.wal == nil {
		return 0
	}
	hard, _, _ := l.wal.InitialState() // Open has read it
	return hard.GetTerm()
}

// StartInTerm makes Start begin in at least the given term.
func (l *Log) StartInTerm(term uint64) { l.opts.FirstTerm = term }

// enterTerm moves a member that has not run yet to a later term. Raft takes the term of any message, and this one has no other effect.
func (n *node) enterTerm(term uint64) error {
	if term <= n.rn.BasicStatus().GetTerm() {
		return nil
	}
	return n.rn.Step(&raftpb.Message{Type: raftpb.MsgForgetLeader.Enum(), From: new(n.id), To: new(n.id), Term: new(term)})
}

// RaiseTerm makes a leader whose term is lower than the given one stand for election above it. As in a transfer of the leadership,
// the others vote at once. On any other member RaiseTerm does nothing. It must not be called while batches may be ahead of the disk.
func (l *Log) RaiseTerm(ctx context.Context, term uint64) error {
	n := l.node.Load()
	if n == nil {
		return nil
	}
	return n.do(ctx, func() {
		if s := n.rn.BasicStatus(); s.RaftState == raft.StateLeader && s.GetTerm() < term {
			n.pass(&raftpb.Message{Type: raftpb.MsgTimeoutNow.Enum(), From: new(n.id), To: new(n.id), Term: new(term)})
		}
	})
}

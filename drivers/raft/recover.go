package raft

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/raft/internal/wal"
)

// recovered is the state after Open has replayed the committed Raft entries.
type recovered struct {
	// last is the last replayed entry.
	last entryID
	// conf is the configuration after the last replayed entry. confIndex is the index of the entry that produced conf.
	conf      *raftpb.ConfState
	confIndex uint64
	// removed is set if this member has left the configuration.
	removed bool
	// inDB is the entry of the last batch that the database had at the start.
	inDB entryID
	// diverged is set if the Raft log does not match the database. Start then fails with this error.
	diverged error
}

// recoverState replays the Raft log up to the persisted commit index. If this member is the only voter, recoverState also replays the
// later entries. With one voter, an entry is committed as soon as it is persisted.
func (l *Log) recoverState(ctx context.Context) (recovered, error) {
	snap, err := l.wal.Snapshot()
	if err != nil {
		return recovered{}, err
	}
	if err := l.beginTail(snap); err != nil {
		return recovered{}, err
	}
	m, self := snap.GetMetadata(), l.wal.Identity().Member
	r := recovered{last: entryID{m.GetIndex(), m.GetTerm()}, conf: m.GetConfState(), confIndex: m.GetIndex()}
	// This member was removed if the marker (Raft's snapshot) does not list it. A member that is still joining has no marker (index 0).
	r.removed = m.GetIndex() > 0 && !isMember(r.conf, self)
	_, mark := l.db.LastMark()
	r.inDB, _ = decodeMark(mark)
	hs, _, err := l.wal.InitialState()
	if err != nil {
		return recovered{}, err
	}
	err = l.replay(ctx, &r, func() bool { return r.last.index < hs.GetCommit() || onlyVoter(r.conf, self) })
	// A member with other voters gets the missing entries from its leader. The only voter has no such source, and would reuse their indexes.
	replayedAll := err == nil && r.diverged == nil
	if replayedAll && onlyVoter(r.conf, self) && l.aheadOf(snap, r.last) {
		r.diverged = fmt.Errorf("%w (%s). %s", errOldRaftLog, l.paths(), joinAgain)
	}
	return r, err
}

var errOldRaftLog = fmt.Errorf("%w: the Raft log is older than the database, so the newest writes may be missing. Perhaps the two were copied at different times. To continue with the data of the database, run keelson repair, or start the server once with --force-new-cluster", drivers.ErrCorrupt)

// aheadOf reports whether the database has a batch that is newer than the last Raft entry. As an exception, it returns false if the
// database ends exactly at the marker (snap). In that case the database may be a fetched copy, and only a fetched copy may be ahead.
func (l *Log) aheadOf(snap *raftpb.Snapshot, last entryID) bool {
	end, mark := l.db.LastMark()
	entry, _ := decodeMark(mark)
	markerEnd, _, err := decodeMarkerData(snap.GetData())
	return err == nil && end != markerEnd && entry.index > last.index
}

// replay applies the Raft entries after r.last. It calls the callback before each entry, and stops when the callback returns false.
func (l *Log) replay(ctx context.Context, r *recovered, more func() bool) error {
	last, err := l.wal.LastIndex()
	if err != nil {
		return err
	}
	_, mark := l.db.LastMark()
	inDB, _ := decodeMark(mark)
	for r.last.index < last && r.diverged == nil && more() {
		entries, err := l.wal.Entries(r.last.index+1, last+1, flushBytes)
		if err != nil {
			return l.withRemedy(err)
		}
		for _, e := range entries {
			if !more() {
				break
			}
			err := l.replayEntry(r, e, inDB.index)
			if errors.Is(err, drivers.ErrDiverged) {
				r.diverged = err
				break
			}
			if err != nil {
				return l.withRemedy(err)
			}
			r.last = entryID{e.GetIndex(), e.GetTerm()}
		}
		if l.opts.Database.ReadOnly || l.tail.pending() == 0 {
			continue
		}
		// The database must not get a batch before its Raft entry is certainly on disk.
		if err := l.wal.Repair(); err != nil {
			return err
		}
		if err := l.flush(ctx); err != nil {
			return err
		}
	}
	return nil
}

func (l *Log) replayEntry(r *recovered, e *raftpb.Entry, inDB uint64) error {
	if err := checkLeadsTo(e, r.inDB); err != nil {
		return err
	}
	cc, err := confChangeOf(e)
	switch {
	case err != nil:
		return err
	case cc != nil:
		r.conf, r.confIndex = changed(r.conf, cc), e.GetIndex()
		for _, change := range cc.AsV2().GetChanges() {
			if change.GetNodeId() == l.wal.Identity().Member {
				r.removed = change.GetType() == raftpb.ConfChangeRemoveNode
			}
		}
	case len(e.Data) > 0 && e.GetIndex() > inDB:
		err = l.applyToTail(e, func(drivers.BatchID) bool { return true })
		if errors.Is(err, drivers.ErrConflict) {
			return nil // every member skips this command
		}
	}
	return err
}

// checkLeadsTo fails if a committed entry takes the place of one that the database already has. Terms never fall along one history.
// Such a member would skip the new entries as already applied, and serve writes that the others lack.
func checkLeadsTo(e *raftpb.Entry, inDB entryID) error {
	if e.GetIndex() <= inDB.index && e.GetTerm() > inDB.term {
		return fmt.Errorf("%w: entry %d of Raft's log is from term %d, but the database has entry %d from term %d. %s",
			drivers.ErrDiverged, e.GetIndex(), e.GetTerm(), inDB.index, inDB.term, refounded)
	}
	return nil
}

// changed returns a copy of conf with cc applied. It need not handle joint configurations, which are never proposed.
func changed(conf *raftpb.ConfState, cc raftpb.ConfChangeI) *raftpb.ConfState {
	out := proto.CloneOf(conf)
	for _, c := range cc.AsV2().GetChanges() {
		id := c.GetNodeId()
		isID := func(i uint64) bool { return i == id }
		out.Voters, out.Learners = slices.DeleteFunc(out.Voters, isID), slices.DeleteFunc(out.Learners, isID)
		switch c.GetType() {
		case raftpb.ConfChangeAddNode:
			out.Voters = append(out.Voters, id)
		case raftpb.ConfChangeAddLearnerNode:
			out.Learners = append(out.Learners, id)
		}
	}
	return out
}

var (
	errGap     = errors.New("the writes between them are missing")
	errForeign = fmt.Errorf("%w: the database does not belong to this Raft log", drivers.ErrCorrupt)
)

// checkMarker checks that the database is consistent with the marker (Raft's snapshot). The check must precede the removal of old
// segments. Those may belong to a copy that was put back, and hold its newest writes.
func (l *Log) checkMarker(snap *raftpb.Snapshot) error {
	markerEnd, _, err := decodeMarkerData(snap.GetData())
	switch end, _ := l.db.LastMark(); {
	case err != nil:
		return err
	case end.Position < markerEnd.Position: // the database is an old copy, or was cut off
		return fmt.Errorf("%w: the database ends at position %d, but the Raft log begins at %d, and %w", wal.ErrMixed, end.Position, markerEnd.Position, errGap)
	case end.Position == markerEnd.Position && end != markerEnd: // the database is another store's, or has another history
		return errForeign
	}
	return nil
}

// beginTail resets the tail to the end of the database. The marker must have passed checkMarker.
func (l *Log) beginTail(snap *raftpb.Snapshot) error {
	markerEnd, chained, err := decodeMarkerData(snap.GetData())
	if err != nil {
		return err
	}
	end, mark := l.db.LastMark()
	entry, hash := decodeMark(mark)
	if end == markerEnd && entry.index == 0 { // the last batch is older than the Raft log, so only the marker has the hash
		hash = chained
	}
	l.tail.reset(end, hash)
	return nil
}

func removedError(id wal.Identity) error { return fmt.Errorf("member %x: %w", id.Member, ErrRemoved) }

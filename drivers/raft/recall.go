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

// recalled is where the state machine stands after the agreed entries of the Raft log were read, before this server takes part in anything.
type recalled struct {
	// last is the last entry that was taken in.
	last entryID
	// conf is the configuration as of then, and confIndex the index of the entry that gave it.
	conf      *raftpb.ConfState
	confIndex uint64
	// removed says that this member is not in the configuration any more.
	removed bool
	// diverged is why what follows in the Raft log is not of this log.
	diverged error
}

// recall takes in what the Raft log has and the database lacks, as far as it is agreed on: up to the commit index on disk, and as long as this member is the only voter all that
// follows, since it is agreed on once it is on disk.
func (l *Log) recall(ctx context.Context) (recalled, error) {
	snap, err := l.wal.Snapshot()
	if err != nil {
		return recalled{}, err
	}
	if err := l.beginTail(snap); err != nil {
		return recalled{}, err
	}
	m, self := snap.GetMetadata(), l.wal.Identity().Member
	r := recalled{last: entryID{m.GetIndex(), m.GetTerm()}, conf: m.GetConfState(), confIndex: m.GetIndex()}
	// A marker is never made before the member is in the configuration: a member that joins has none.
	r.removed = m.GetIndex() > 0 && !isMember(r.conf, self)
	hs, _, err := l.wal.InitialState()
	if err != nil {
		return recalled{}, err
	}
	err = l.replay(ctx, &r, func() bool { return r.last.index < hs.GetCommit() || onlyVoter(r.conf, self) })
	if err == nil && r.diverged == nil && onlyVoter(r.conf, self) && l.aheadOf(snap, r.last) {
		r.diverged = errOldRaftLog
	}
	return r, err
}

var errOldRaftLog = fmt.Errorf("%w: the Raft log is older than the database, so the newest writes may be missing. Perhaps the two were copied at different times. To go on with the data of the database, start the server once with --force-new-cluster", drivers.ErrCorrupt)

// aheadOf reports whether the database has a batch from after the last entry of a Raft log. Only another member could have sent it.
func (l *Log) aheadOf(snap *raftpb.Snapshot, last entryID) bool {
	end, mark := l.file.LastMark()
	entry, _ := decodeMark(mark)
	stood, _, err := decodeStand(snap.GetData())
	return err == nil && end != stood && entry.index > last.index
}

// replay takes in entries of the Raft log after r.last, each as long as more says so before it.
func (l *Log) replay(ctx context.Context, r *recalled, more func() bool) error {
	last, err := l.wal.LastIndex()
	if err != nil {
		return err
	}
	_, mark := l.file.LastMark()
	inFile, _ := decodeMark(mark)
	for r.last.index < last && r.diverged == nil && more() {
		entries, err := l.wal.Entries(r.last.index+1, last+1, flushBytes)
		if err != nil {
			return err
		}
		for _, e := range entries {
			if !more() {
				break
			}
			err := l.replayEntry(r, e, inFile.index)
			if errors.Is(err, drivers.ErrDiverged) {
				r.diverged = err
				break
			}
			if err != nil {
				return err
			}
			r.last = entryID{e.GetIndex(), e.GetTerm()}
		}
		if l.opts.Database.ReadOnly {
			continue
		}
		if err := l.flush(ctx); err != nil {
			return err
		}
	}
	return nil
}

func (l *Log) replayEntry(r *recalled, e *raftpb.Entry, inFile uint64) error {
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
	case len(e.Data) > 0 && e.GetIndex() > inFile:
		err = l.take(e, func(drivers.BatchID) bool { return true })
		if errors.Is(err, drivers.ErrConflict) {
			return nil // as on every other member
		}
	}
	return err
}

// changed returns a configuration with a change. Only plain changes of one member are ever proposed.
func changed(conf *raftpb.ConfState, cc raftpb.ConfChangeI) *raftpb.ConfState {
	out := proto.CloneOf(conf)
	for _, c := range cc.AsV2().GetChanges() {
		id := c.GetNodeId()
		other := func(i uint64) bool { return i == id }
		out.Voters, out.Learners = slices.DeleteFunc(out.Voters, other), slices.DeleteFunc(out.Learners, other)
		switch c.GetType() {
		case raftpb.ConfChangeAddNode:
			out.Voters = append(out.Voters, id)
		case raftpb.ConfChangeAddLearnerNode:
			out.Learners = append(out.Learners, id)
		}
	}
	return out
}

// beginTail has the tail begin where the database ends.
func (l *Log) beginTail(snap *raftpb.Snapshot) error {
	stood, chained, err := decodeStand(snap.GetData())
	if err != nil {
		return err
	}
	end, mark := l.file.LastMark()
	entry, hash := decodeMark(mark)
	switch {
	case end.Position < stood.Position:
		return fmt.Errorf("%w: the database ends at position %d, but the Raft log begins at %d. If one of them was put back from a copy, put back both. If other members have the data, remove this one from the cluster, empty its data directory and add it again", drivers.ErrCorrupt, end.Position, stood.Position)
	case end.Position == stood.Position && end != stood:
		return fmt.Errorf("%w: the database does not belong to this Raft log", drivers.ErrCorrupt)
	case end == stood && entry.index == 0:
		hash = chained
	}
	l.tail.reset(end, hash)
	return nil
}

func removedError(id wal.Identity) error { return fmt.Errorf("member %x: %w", id.Member, ErrRemoved) }

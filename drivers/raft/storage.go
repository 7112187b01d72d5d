package raft

import (
	"errors"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"

	"github.com/keelson-io/keelson/drivers/raft/internal/wal"
)

// storage implements raft.Storage. Only the loop uses it.
type storage struct {
	*wal.WAL
	known recovered
	node  *node
}

// InitialState returns the state after the replay in Open. It raises the commit index to the last replayed entry, which is committed.
func (s storage) InitialState() (*raftpb.HardState, *raftpb.ConfState, error) {
	hs, _, err := s.WAL.InitialState()
	if hs != nil && hs.GetCommit() < s.known.last.index {
		hs.Commit = new(s.known.last.index)
	}
	return hs, s.known.conf, err
}

// Entries adds a remedy to an error about damage. Raft panics with that error: see node.failIfUnread.
func (s storage) Entries(lo, hi, maxSize uint64) ([]*raftpb.Entry, error) {
	entries, err := s.WAL.Entries(lo, hi, maxSize)
	if err != nil && !errors.Is(err, raft.ErrCompacted) && !errors.Is(err, raft.ErrUnavailable) {
		s.node.unread = s.node.log.withRemedy(err)
		return nil, s.node.unread
	}
	return entries, err
}

// failIfUnread turns Raft's panic after a failed read into a failure of this member. The loop must defer it directly.
func (n *node) failIfUnread() {
	if n.unread != nil && recover() != nil {
		n.fail(n.unread)
	}
}

// Snapshot returns a marker (Raft's snapshot; see cut.go) with the newest configuration. An older marker might omit a new member, and
// that member would reject it. If the stored marker is too old and cannot be advanced now, Snapshot returns
// ErrSnapshotTemporarilyUnavailable. Raft retries after that error, and panics on any other.
func (s storage) Snapshot() (*raftpb.Snapshot, error) {
	snap, err := s.WAL.Snapshot()
	if err != nil || snap.GetMetadata().GetIndex() >= s.node.confIndex {
		return snap, err
	}
	switch index, err := s.node.moveMarker(); {
	case err != nil:
		if s.node.unmarked.Due(err.Error()) { // Raft asks again with each heartbeat
			s.node.logger.Error("a member waits for a copy of the database, but its start cannot be recorded, trying again", "error", err)
		}
		return nil, raft.ErrSnapshotTemporarilyUnavailable
	case index == 0:
		s.node.log.requestSave()
		return nil, raft.ErrSnapshotTemporarilyUnavailable
	}
	s.node.unmarked.Over()
	return s.WAL.Snapshot()
}

package raft

import (
	"errors"
	"time"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"
	"go.etcd.io/raft/v3/tracker"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/drivers"
)

// requestCut asks for a new marker, and for the Raft log before it to go, once it is long enough.
func (l *Log) requestCut(n *node) {
	_, mark := l.saved()
	entry, _ := decodeMark(mark)
	snap, err := n.wal.Snapshot()
	if err != nil || entry.index <= snap.GetMetadata().GetIndex() {
		return
	}
	size, err := n.wal.Size()
	enough := size >= raftLogBytes || entry.index-snap.GetMetadata().GetIndex() >= l.opts.SnapshotCount
	if n.alone() {
		enough = size >= 2*segmentBytes
	}
	if err == nil && !enough {
		return
	}
	n.post(n.cut)
}

// cut sets the marker anew, and has the Raft log before it go, but for what is kept for others.
func (n *node) cut() {
	if size, err := n.wal.Size(); err == nil && size < 2*raftLogBytes && n.log.held() {
		return
	}
	index, err := n.moveMarker()
	if err == nil && index > 0 {
		// etcd's words, which people look for.
		n.logger.Info("saved snapshot to disk", "snapshot-index", index)
		keep := n.keepFrom(index)
		if err = n.wal.Compact(keep); err == nil {
			n.logger.Debug("compacted Raft logs", "compact-index", keep)
		}
	}
	if err != nil && !errors.Is(err, raft.ErrCompacted) {
		n.logger.Error("old entries of the Raft log could not be removed", "error", err)
	}
}

// moveMarker sets the marker to what the file has, if the configuration as of then is known: it is the one of now, or none has come since. It gives
// the marker's index, 0 if there is no new one. A file that is ahead, after a start or as a copy, says nothing of where the log stood at an entry that is passed over.
func (n *node) moveMarker() (uint64, error) {
	end, mark := n.log.saved()
	entry, hash := decodeMark(mark)
	if entry.index > n.applied.Load() {
		return 0, nil
	}
	if last, _ := n.log.tail.ends(); end == last {
		// The disk has all that was applied.
		term, err := n.wal.Term(n.applied.Load())
		if err != nil {
			return 0, err
		}
		entry = entryID{n.applied.Load(), term}
		end, hash = n.log.tail.ends()
	}
	snap, err := n.wal.Snapshot()
	if err != nil || entry.index < n.confIndex || entry.index <= snap.GetMetadata().GetIndex() {
		return 0, err
	}
	start := time.Now()
	if err := n.wal.SetSnapshot(marker(entry, n.conf.Load(), end, hash)); err != nil {
		return entry.index, err
	}
	n.log.opts.Marked(time.Since(start))
	return entry.index, nil
}

// keepFrom gives the index up to which the Raft log may go: some is kept for members that are behind, less of it if it is large.
func (n *node) keepFrom(marked uint64) uint64 {
	keep := n.log.opts.CatchUpEntries
	size, err := n.wal.Size()
	switch {
	case n.alone():
		return marked
	case err != nil, size > tooLarge*raftLogBytes:
		keep = 0
	case size > raftLogBytes:
		keep /= 8
	}
	index := marked - min(marked, keep)
	if n.state == raft.StateLeader && size <= tooLarge*raftLogBytes {
		n.rn.WithProgress(func(id uint64, _ raft.ProgressType, pr tracker.Progress) {
			switch {
			case !n.active(id) && !n.log.copies.fetches(id):
				// It is gone. A member that has just come back counts as active from the next tick on, but may fetch a copy before.
			case pr.State == tracker.StateSnapshot && !n.log.copies.begun(id):
				// It may be fetching one of whoever led before, and need the log from an earlier marker on.
				index = 0
			case pr.State == tracker.StateSnapshot:
				// From there on it needs the log when it has the copy that it fetches. Without it, it would have to fetch another one.
				index = min(index, pr.PendingSnapshot)
			default:
				index = min(index, pr.Match)
			}
		})
	}
	if first, err := n.wal.FirstIndex(); err == nil {
		index = max(index, first-1)
	}
	return index
}

// tooLarge is how many times raftLogBytes the Raft log may take before members that are behind have to fetch a copy of the database.
const tooLarge = 8

// marker is what Raft takes for a snapshot: it says where the state machine stood, and who were the members, and has no data.
func marker(entry entryID, conf *raftpb.ConfState, end drivers.End, hash uint64) *raftpb.Snapshot {
	return &raftpb.Snapshot{
		Data: encodeStand(end, hash),
		Metadata: &raftpb.SnapshotMetadata{
			Index: &entry.index, Term: &entry.term, ConfState: proto.Clone(conf).(*raftpb.ConfState),
		},
	}
}

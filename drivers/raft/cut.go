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

// requestCut asks the Raft loop to remove old entries from the Raft log, if that log is long enough.
func (l *Log) requestCut(n *node) {
	_, mark := l.saved()
	entry, _ := decodeMark(mark)
	snap, err := n.wal.Snapshot()
	if err != nil || entry.index <= snap.GetMetadata().GetIndex() {
		return
	}
	size, err := n.wal.Size()
	enough := size >= int64(l.opts.Machine.Size(raftLogBytes)) || entry.index-snap.GetMetadata().GetIndex() >= l.opts.SnapshotCount
	if n.single() {
		enough = size >= 2*n.wal.SegmentBytes()
	}
	if err == nil && !enough && !n.crowded(size) {
		return
	}
	n.post(n.cut)
}

// cut advances the marker (Raft's snapshot) and removes the Raft entries before the marker. It keeps some of those entries for slow
// members; see lastRemovable.
func (n *node) cut() {
	// A program that copies the data directory may have read an older database. That copy needs the entries that a cut would remove.
	if size, err := n.wal.Size(); err == nil && size < 2*raftLogBytes && n.log.held() {
		return
	}
	index, err := n.moveMarker()
	if err == nil && index > 0 {
		// The message is the same as etcd's, because operators search for it.
		n.logger.Info("saved snapshot to disk", "snapshot-index", index)
		keep := n.lastRemovable(index, n.log.opts.CatchUpEntries)
		if err = n.wal.Compact(keep); err == nil {
			n.logger.Debug("compacted Raft logs", "compact-index", keep)
		}
	}
	if err != nil && !errors.Is(err, raft.ErrCompacted) {
		n.logger.Error("old entries of the Raft log could not be removed", "error", err)
	}
}

// moveMarker advances the marker to the end of the saved database, and returns the new index. It returns 0 if the marker cannot move.
//
// A marker records the configuration and the log's end as they were at its index. So the marker can move only to an
// index at which both are known:
//   - The configuration is unknown for an index below n.confIndex.
//   - The log's end is unknown while the database is ahead of the applied index. That can happen after a start or node.install.
func (n *node) moveMarker() (uint64, error) {
	end, mark := n.log.saved()
	entry, hash := decodeMark(mark)
	if entry.index > n.applied.Load() {
		return 0, nil
	}
	if last, lastHash := n.log.tail.ends(); end == last {
		// Every applied batch is saved, so the marker can move up to the last applied Raft entry.
		term, err := n.wal.Term(n.applied.Load())
		if err != nil {
			return 0, err
		}
		entry = entryID{n.applied.Load(), term}
		hash = lastHash
	}
	snap, err := n.wal.Snapshot()
	if err != nil || entry.index < n.confIndex || entry.index <= snap.GetMetadata().GetIndex() {
		return 0, err
	}
	start := time.Now()
	if err := n.wal.SetSnapshot(marker(entry, n.conf.Load(), end, hash)); err != nil {
		return entry.index, err
	}
	n.log.opts.MarkerMoved(time.Since(start))
	return entry.index, nil
}

// lastRemovable returns the last Raft index that may be removed. It retains keep entries before the marker, so that slow members can
// catch up. Fewer entries are retained when the Raft log is large, or crowds its disk.
func (n *node) lastRemovable(markerIndex, keep uint64) uint64 {
	size, err := n.wal.Size()
	switch {
	case n.single():
		return markerIndex
	case err != nil, size > tooLarge*raftLogBytes, n.crowded(size):
		keep = 0
	case size > raftLogBytes:
		keep /= 8
	}
	index := markerIndex - min(markerIndex, keep)
	roomForSlowMembers := size <= tooLarge*raftLogBytes && (size < slowMemberBytes || !n.log.inReserve.Load())
	if n.state == raft.StateLeader && roomForSlowMembers {
		n.rn.WithProgress(func(id uint64, _ raft.ProgressType, pr tracker.Progress) {
			switch {
			case !n.active(id) && !n.log.copies.fetches(id):
				// The member is down, so retain no entries for it. A member that is fetching a copy counts as up,
				// even if Raft has not heard from it.
			case pr.State == tracker.StateSnapshot && !n.log.copies.begun(id):
				// The member needs a copy, but has not asked this leader for one. It may be fetching from the previous leader, and
				// that copy may end before this leader's marker. So retain all entries.
				index = 0
			case pr.State == tracker.StateSnapshot:
				// Retain the entries that follow the member's database copy. Without them the member would have to fetch another copy.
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

// If the Raft log exceeds tooLarge*raftLogBytes bytes, no entries are retained for slow members.
const tooLarge = 8

// slowMemberBytes takes the place of that limit on a full disk. A member that lags a little must not need a copy, which takes more room.
const slowMemberBytes = 4 * segmentBytes

// marker returns a Raft snapshot that has no rows: only the configuration, and the end and hash of the log.
func marker(entry entryID, conf *raftpb.ConfState, end drivers.End, hash uint64) *raftpb.Snapshot {
	return &raftpb.Snapshot{
		Data: encodeMarkerData(end, hash),
		Metadata: &raftpb.SnapshotMetadata{
			Index: &entry.index, Term: &entry.term, ConfState: proto.CloneOf(conf),
		},
	}
}

package raft

import (
	"context"
	"slices"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/keelson-io/keelson/drivers/raft/internal/wal"
	"github.com/keelson-io/keelson/drivers/sqlite"
)

// The code below finds recent rows outside of the database, for Log.heal. So even a single server can heal them.

// searchTail offers the wanted rows that the tail has.
func (l *Log) searchTail(s *search) {
	var last *applied
	for _, p := range s.missing() {
		if a := l.tail.batchAt(p); a != nil && a != last {
			s.offer(a.marked.Rows(a.after.Position))
			last = a
		}
	}
}

// replayedLog is the Raft log, with the index of the last entry that Open has replayed.
type replayedLog struct {
	*wal.WAL
	index uint64
}

// searchRaftLog offers the wanted rows that committed commands have made. It repeats the decisions of applyToTail from the marker on,
// because a command alone does not show whether it was skipped. It stops at an entry that it cannot read. The read then reports its damage.
func (l *Log) searchRaftLog(ctx context.Context, s *search) {
	w := l.replayed.Load()
	if w == nil || len(s.wanted) == 0 {
		return
	}
	snap, err := w.Snapshot()
	if err != nil {
		return
	}
	end, hash, err := decodeMarkerData(snap.GetData())
	if err != nil {
		return
	}
	positions, committed := s.missing(), max(w.index, l.Applied())
	for next := snap.GetMetadata().GetIndex() + 1; next <= committed && end.Position < slices.Max(positions) && ctx.Err() == nil; {
		entries, err := w.Entries(next, committed+1, flushBytes)
		if err != nil {
			return
		}
		next += uint64(len(entries))
		for _, e := range entries {
			if e.GetType() != raftpb.EntryNormal || len(e.Data) == 0 {
				continue
			}
			c, err := decodeCommand(e.Data)
			if err != nil {
				return
			}
			if c.after != end {
				continue
			}
			end = c.end()
			hash = chain(hash, e.Data)
			if i, _ := slices.BinarySearch(positions, c.after.Position+1); i < len(positions) && positions[i] <= end.Position {
				m := sqlite.Marked{Batch: c.batch, Mark: encodeMark(entryID{e.GetIndex(), e.GetTerm()}, hash)}
				s.offer(m.Rows(c.after.Position))
			}
		}
	}
}

package wal

import (
	"hash/crc32"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"
)

// meta locates an entry on disk.
type meta struct {
	term    uint64
	off     int64
	segment uint32
	size    uint32
	crc     uint32
}

func newMeta(e *raftpb.Entry, segment uint64, off int64, body []byte) meta {
	return meta{term: e.GetTerm(), off: off, segment: uint32(segment), size: uint32(len(body)), crc: crc32.Checksum(body, castagnoli)}
}

// state is the in-memory part of the log.
type state struct {
	id       Identity
	hard     *raftpb.HardState // immutable; nil if there is none yet
	snap     *raftpb.Snapshot  // immutable; nil if there is none yet
	cutPoint cutPoint

	metas []meta // the locations of the entries, from index cutPoint.index+1 on
	// bodies caches the newest entries.
	bodies    []*raftpb.Entry
	bodyBytes int64
	maxBytes  int64

	// gap is set when Open replays an entry whose predecessor is missing. The flag is cleared when a later record overwrites that
	// entry. Open fails if the flag is still set after the replay.
	gap bool
}

func (s *state) last() uint64          { return s.cutPoint.index + uint64(len(s.metas)) }
func (s *state) snapIndex() uint64     { return s.snap.GetMetadata().GetIndex() }
func (s *state) firstInMemory() uint64 { return s.last() + 1 - uint64(len(s.bodies)) }

// termOf returns the term of an entry. index must be in [cutPoint.index, last].
func (s *state) termOf(index uint64) uint64 {
	if index == s.cutPoint.index {
		return s.cutPoint.term
	}
	return s.metas[index-s.cutPoint.index-1].term
}

// put appends e. It first drops any stored entries whose index is the same or higher.
func (s *state) put(e *raftpb.Entry, m meta) {
	index := e.GetIndex()
	if index <= s.cutPoint.index {
		// Open is replaying an entry that was compacted later. Do not store it, but drop the entries that it overwrote.
		s.cut(s.cutPoint.index)
		s.gap = false
		return
	}
	if index > s.last()+1 {
		s.gap = true
		return
	}
	s.cut(index - 1)
	s.gap = false
	s.metas = append(s.metas, m)
	s.bodies = append(s.bodies, e)
	s.bodyBytes += int64(m.size)
	s.evict()
}

// cut drops the entries after index.
func (s *state) cut(index uint64) {
	for n := min(s.last()-index, uint64(len(s.metas))); n > 0; n-- {
		end := len(s.metas) - 1
		if last := len(s.bodies) - 1; last >= 0 {
			s.bodyBytes -= int64(s.metas[end].size)
			s.bodies[last] = nil
			s.bodies = s.bodies[:last]
		}
		s.metas = s.metas[:end]
	}
}

// evict drops the oldest cached entries until the cache fits in maxBytes. The newest one stays, because Raft reads it back at once.
func (s *state) evict() {
	n := 0
	for ; s.bodyBytes > s.maxBytes && n < len(s.bodies)-1; n++ {
		s.bodyBytes -= int64(s.metas[len(s.metas)-len(s.bodies)+n].size)
	}
	s.dropBodies(n)
}

func (s *state) dropBodies(n int) {
	clear(s.bodies[:n])
	s.bodies = s.bodies[n:]
}

// compact advances the cut point to m, which must not be after the last entry.
func (s *state) compact(m cutPoint) {
	n := int(m.index - s.cutPoint.index)
	for len(s.metas)-n < len(s.bodies) {
		s.bodyBytes -= int64(s.metas[len(s.metas)-len(s.bodies)].size)
		s.dropBodies(1)
	}
	s.metas = append([]meta(nil), s.metas[n:]...)
	s.cutPoint = m
}

// reset replaces the state with that of an empty log, which begins after the snapshot.
func (s *state) reset(hard *raftpb.HardState, snap *raftpb.Snapshot, m cutPoint) {
	*s = state{id: s.id, hard: hard, snap: snap, cutPoint: m, maxBytes: s.maxBytes}
}

// head returns the first frame of a new segment.
func (s *state) head() *batch {
	return &batch{id: new(s.id), hard: s.hard, snap: s.snap, cutPoint: new(s.cutPoint)}
}

// withCommit raises a hard state's commit index and term to at least the snapshot's. Raft refuses to start with lower ones.
func withCommit(hard *raftpb.HardState, snap *raftpb.Snapshot) *raftpb.HardState {
	index, term := snap.GetMetadata().GetIndex(), snap.GetMetadata().GetTerm()
	if index == 0 || hard.GetCommit() >= index && hard.GetTerm() >= term {
		return hard
	}
	out := &raftpb.HardState{Term: new(hard.GetTerm()), Vote: new(hard.GetVote()), Commit: new(max(hard.GetCommit(), index))}
	if term > hard.GetTerm() {
		out.Term, out.Vote = new(term), new(uint64(0))
	}
	return out
}

func sameHard(a, b *raftpb.HardState) bool {
	return (a == nil) == (b == nil) && a.GetTerm() == b.GetTerm() && a.GetVote() == b.GetVote() && a.GetCommit() == b.GetCommit()
}

func cloneHard(h *raftpb.HardState) *raftpb.HardState {
	if h == nil {
		return nil
	}
	return &raftpb.HardState{Term: new(h.GetTerm()), Vote: new(h.GetVote()), Commit: new(h.GetCommit())}
}

// cloneSnapshot returns a copy of s, or an empty snapshot if s is nil.
func cloneSnapshot(s *raftpb.Snapshot) *raftpb.Snapshot {
	return raftpb.EnsureSnapshot(proto.CloneOf(s))
}

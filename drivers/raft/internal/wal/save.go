package wal

import (
	"errors"
	"fmt"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"
)

// Save writes entries and the hard state. If the first entry has index i, all stored entries at i or above are dropped. The caller
// must not modify the entries afterwards. A nil or empty hs is ignored. If sync is true, Save returns only when this write and all
// earlier ones are on disk.
//
// After ErrUncertain the outcome is unknown, and later calls return ErrBroken. After any other error (ErrNoSpace, ErrReadOnly,
// ErrClosed or a file system error) nothing was written.
func (w *WAL) Save(hs *raftpb.HardState, entries []*raftpb.Entry, sync bool) error {
	w.writing.Lock()
	defer w.writing.Unlock()
	if err := w.usable(); err != nil {
		return err
	}
	b := batch{entries: entries}
	if !raft.IsEmptyHardState(hs) {
		if hard := withCommit(cloneHard(hs), w.state.snap); !sameHard(hard, w.state.hard) {
			b.hard = hard
		}
	}
	if err := w.checkSave(&b); err != nil {
		return err
	}
	isEmpty, needsSync := b.hard == nil && len(entries) == 0, sync && w.unproven > 0
	if isEmpty && !needsSync {
		return nil
	}
	metas, err := w.write(&b, sync, w.SegmentBytes())
	if err != nil {
		return err
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	if b.hard != nil {
		w.state.hard = b.hard
	}
	for i, e := range entries {
		w.state.put(e, metas[i])
	}
	return nil
}

// checkSave rejects a batch if Raft could not restart from the resulting log.
func (w *WAL) checkSave(b *batch) error {
	s := &w.state
	last := s.last()
	if n := len(b.entries); n > 0 {
		first := b.entries[0].GetIndex()
		if first <= s.snapIndex() || first > last+1 {
			return fmt.Errorf("entry %d cannot be saved: the Raft log has %d to %d and its snapshot is at %d", first, s.cutPoint.index+1, last, s.snapIndex())
		}
		term := s.termOf(first - 1)
		for i, e := range b.entries {
			if e.GetIndex() != first+uint64(i) || e.GetTerm() < term {
				return fmt.Errorf("entry %d of term %d cannot be saved after one of term %d as number %d from entry %d on", e.GetIndex(), e.GetTerm(), term, i, first)
			}
			term = e.GetTerm()
		}
		last = first + uint64(n) - 1
	}
	hard := s.hard
	if b.hard != nil {
		hard = b.hard
		if err := s.checkHardState(hard); err != nil {
			return err
		}
	}
	if hard.GetCommit() > last {
		return fmt.Errorf("commit index %d cannot be saved: the Raft log ends at %d", hard.GetCommit(), last)
	}
	return nil
}

// checkHardState rejects a hard state that lowers the term or changes a vote. Either would let a term have two leaders.
func (s *state) checkHardState(hard *raftpb.HardState) error {
	term, vote := s.hard.GetTerm(), s.hard.GetVote()
	changesVote := hard.GetTerm() == term && vote != 0 && hard.GetVote() != vote
	if hard.GetTerm() < term || changesVote {
		return fmt.Errorf("a hard state of term %d with vote %x cannot be saved after one of term %d with vote %x", hard.GetTerm(), hard.GetVote(), term, vote)
	}
	return nil
}

// SetSnapshot durably records that the state machine has saved everything up to the snapshot's index. The commit index is raised to
// that index if needed. No entries are removed.
//
// SetSnapshot returns raft.ErrSnapOutOfDate if the snapshot is not newer than the current one, and raft.ErrUnavailable if its index
// exceeds LastIndex. It may also return any error of Save.
func (w *WAL) SetSnapshot(snap *raftpb.Snapshot) error {
	w.writing.Lock()
	defer w.writing.Unlock()
	if err := w.usable(); err != nil {
		return err
	}
	s, index, term := &w.state, snap.GetMetadata().GetIndex(), snap.GetMetadata().GetTerm()
	switch {
	case index <= s.snapIndex():
		return fmt.Errorf("snapshot %d after %d: %w", index, s.snapIndex(), raft.ErrSnapOutOfDate)
	case index > s.last():
		return fmt.Errorf("snapshot %d, the Raft log ends at %d: %w", index, s.last(), raft.ErrUnavailable)
	case term != s.termOf(index):
		return fmt.Errorf("snapshot %d has term %d, the Raft log has %d", index, term, s.termOf(index))
	}
	b := batch{snap: cloneSnapshot(snap)}
	if hard := withCommit(s.hard, b.snap); hard != s.hard {
		b.hard = hard
	}
	if _, err := w.write(&b, true, w.allocated()); err != nil {
		return err
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	s.snap = b.snap
	if b.hard != nil {
		s.hard = b.hard
	}
	return nil
}

// Compact drops the entries up to and including index, and deletes unneeded segments. Term(index) remains available. The change is
// synced only if it deletes a segment. Otherwise a crash may undo it.
//
// Compact returns raft.ErrCompacted if the index is already compacted, and raft.ErrUnavailable if the index is above the snapshot's.
// It may also return any error of Save.
func (w *WAL) Compact(index uint64) error {
	w.writing.Lock()
	defer w.writing.Unlock()
	if err := w.usable(); err != nil {
		return err
	}
	s := &w.state
	needsRetired := s.cutPoint.segment <= w.retired // the same index can then still free a segment
	switch {
	case index < s.cutPoint.index, index == s.cutPoint.index && !needsRetired:
		return fmt.Errorf("compact the Raft log to %d: %w", index, raft.ErrCompacted)
	case index > s.snapIndex():
		return fmt.Errorf("compact the Raft log to %d, its snapshot is at %d: %w", index, s.snapIndex(), raft.ErrUnavailable)
	}
	if err := w.inPlace(); err != nil {
		return err
	}
	// The first needed segment is the one that has entry index+1. An earlier segment cannot have a needed entry, because writing
	// entry index+1 dropped all entries with a higher index.
	m := cutPoint{index: index, term: s.termOf(index), segment: w.current.number}
	if index < s.last() {
		m.segment = uint64(s.metas[index-s.cutPoint.index].segment)
	}
	frees := m.segment > s.cutPoint.segment
	if _, err := w.write(&batch{cutPoint: &m}, frees, w.allocated()); err != nil {
		return err
	}
	w.mu.Lock()
	s.compact(m)
	w.mu.Unlock()
	if frees {
		w.dropBefore(m.segment)
	}
	return nil
}

// Retire begins a segment in a new file. The older files are not reused, so their bytes are gone once they are dropped.
func (w *WAL) Retire() error {
	w.writing.Lock()
	defer w.writing.Unlock()
	if err := w.usable(); err != nil {
		return err
	}
	w.dropSpare()
	w.retired = w.current.number
	_, err := w.write(&batch{id: &w.state.id}, true, 0) // no frame fits into a segment of 0 bytes
	return err
}

// ErrNeeded means that a retired segment is still there.
var ErrNeeded = errors.New("an old file could not be deleted, or has entries that are not committed or that another member needs")

// DropRetired is like Compact, but returns ErrNeeded unless all segments from before Retire are gone.
func (w *WAL) DropRetired(index uint64) error {
	if err := w.Compact(index); err != nil && !errors.Is(err, raft.ErrCompacted) {
		return err
	}
	w.writing.Lock()
	defer w.writing.Unlock()
	w.collect(nil)
	if w.state.cutPoint.segment <= w.retired || len(w.garbage) > 0 {
		return ErrNeeded
	}
	return nil
}

// Install atomically replaces all entries with a snapshot from another member. FirstIndex becomes the snapshot's index+1. If hs is
// nil or empty, the current hard state is used. In both cases the commit index and term are raised to at least the snapshot's.
//
// Install returns raft.ErrSnapOutOfDate if the new snapshot is older than the current one. It may also return any error of Save.
func (w *WAL) Install(hs *raftpb.HardState, snap *raftpb.Snapshot) error {
	w.writing.Lock()
	defer w.writing.Unlock()
	if err := w.usable(); err != nil {
		return err
	}
	s, index := &w.state, snap.GetMetadata().GetIndex()
	if index == 0 || index < s.snapIndex() {
		return fmt.Errorf("install snapshot %d after %d: %w", index, s.snapIndex(), raft.ErrSnapOutOfDate)
	}
	if raft.IsEmptyHardState(hs) {
		hs = s.hard
	}
	snap = cloneSnapshot(snap)
	hard := withCommit(cloneHard(hs), snap)
	if hard.GetCommit() > index {
		return fmt.Errorf("install snapshot %d: commit index %d is above it", index, hard.GetCommit())
	}
	if err := s.checkHardState(hard); err != nil {
		return err
	}
	next := w.current.number + 1
	m := cutPoint{index: index, term: snap.GetMetadata().GetTerm(), segment: next}
	im, err := newImage(next, w.seq, &batch{id: &s.id, hard: hard, snap: snap, cutPoint: &m}, nil)
	if err != nil {
		return err
	}
	// Pending frames need no sync, because the new segment makes all older segments obsolete.
	if err := w.rotate(im, w.SegmentBytes()); err != nil {
		return err
	}
	w.mu.Lock()
	s.reset(hard, snap, m)
	w.mu.Unlock()
	w.dropBefore(next)
	return nil
}

var _ raft.Storage = (*WAL)(nil)

package wal

import (
	"errors"
	"fmt"
	"hash/crc32"
	"slices"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/drivers"
)

// maxRun is the maximum size, in bytes, of a disk read that fetches several entries.
const maxRun = 1 << 20

// InitialState implements raft.Storage.
func (w *WAL) InitialState() (*raftpb.HardState, *raftpb.ConfState, error) {
	w.mu.RLock()
	defer w.mu.RUnlock()
	return cloneHard(w.state.hard), cloneSnapshot(w.state.snap).GetMetadata().GetConfState(), nil
}

// FirstIndex implements raft.Storage.
func (w *WAL) FirstIndex() (uint64, error) {
	w.mu.RLock()
	defer w.mu.RUnlock()
	return w.state.cutPoint.index + 1, nil
}

// LastIndex implements raft.Storage.
func (w *WAL) LastIndex() (uint64, error) {
	w.mu.RLock()
	defer w.mu.RUnlock()
	return w.state.last(), nil
}

// Term implements raft.Storage.
func (w *WAL) Term(index uint64) (uint64, error) {
	w.mu.RLock()
	defer w.mu.RUnlock()
	switch {
	case index < w.state.cutPoint.index:
		return 0, raft.ErrCompacted
	case index > w.state.last():
		return 0, raft.ErrUnavailable
	}
	return w.state.termOf(index), nil
}

// InNewestSegment reports whether the newest segment has the entry with the given index.
func (w *WAL) InNewestSegment(index uint64) bool {
	w.mu.RLock()
	defer w.mu.RUnlock()
	s := &w.state
	return index > s.cutPoint.index && index <= s.last() && uint64(s.metas[index-s.cutPoint.index-1].segment) == w.segments[len(w.segments)-1].number
}

// Snapshot implements raft.Storage.
func (w *WAL) Snapshot() (*raftpb.Snapshot, error) {
	w.mu.RLock()
	defer w.mu.RUnlock()
	return cloneSnapshot(w.state.snap), nil
}

// Entries implements raft.Storage.
func (w *WAL) Entries(lo, hi, maxSize uint64) ([]*raftpb.Entry, error) {
	entries, err := w.entries(lo, hi, maxSize)
	if errors.Is(err, drivers.ErrCorrupt) {
		// After a failed fsync, a read of unsynced frames may return old data. Wait until the writer has rewritten those frames, and retry.
		w.writing.Lock()
		defer w.writing.Unlock()
		return w.entries(lo, hi, maxSize)
	}
	return entries, err
}

func (w *WAL) entries(lo, hi, maxSize uint64) ([]*raftpb.Entry, error) {
	r, err := w.plan(lo, hi, maxSize)
	if err != nil {
		return nil, err
	}
	defer r.release()
	return r.read()
}

// readPlan splits a range of entries into those on disk and those in the cache.
type readPlan struct {
	first    uint64
	metas    []meta // the entries to read from disk
	segments []*segment
	cached   []*raftpb.Entry // the rest of the range, from the cache
}

// plan returns the readPlan for a range. The plan keeps its segments open until the plan is released.
func (w *WAL) plan(lo, hi, maxSize uint64) (*readPlan, error) {
	w.mu.RLock()
	defer w.mu.RUnlock()
	s := &w.state
	switch {
	case w.closed:
		return nil, drivers.ErrClosed
	case lo <= s.cutPoint.index:
		return nil, raft.ErrCompacted
	case lo > hi || hi > s.last()+1:
		return nil, raft.ErrUnavailable
	}
	metas := s.metas[lo-s.cutPoint.index-1 : hi-s.cutPoint.index-1]
	var size uint64
	for i, m := range metas {
		if size += uint64(m.size); size > maxSize && i > 0 {
			metas = metas[:i]
			break
		}
	}
	r := &readPlan{first: lo}
	if end, cachedFrom := lo+uint64(len(metas)), s.firstInMemory(); cachedFrom < end {
		from := max(lo, cachedFrom)
		r.cached = slices.Clone(s.bodies[from-cachedFrom : end-cachedFrom])
		metas = metas[:from-lo]
	}
	r.metas = slices.Clone(metas)
	for i, m := range metas {
		if i == 0 || m.segment != metas[i-1].segment {
			seg := w.segmentAt(m.segment)
			seg.acquire()
			r.segments = append(r.segments, seg)
		}
	}
	return r, nil
}

func (r *readPlan) release() {
	for _, s := range r.segments {
		_ = s.release() // ignore a close error: the plan has only read the file
	}
}

func (r *readPlan) read() ([]*raftpb.Entry, error) {
	out := make([]*raftpb.Entry, 0, len(r.metas)+len(r.cached))
	segment := -1
	for i := 0; i < len(r.metas); {
		if i == 0 || r.metas[i].segment != r.metas[i-1].segment {
			segment++
		}
		n := run(r.metas[i:])
		var err error
		if out, err = readRun(out, r.segments[segment], r.metas[i:i+n], r.first+uint64(i)); err != nil {
			return nil, err
		}
		i += n
	}
	return append(out, r.cached...), nil
}

// run returns how many entries at the start of metas are close enough on disk to fetch with one read.
func run(metas []meta) int {
	n, size := 1, int64(metas[0].size)
	for ; n < len(metas) && metas[n].segment == metas[0].segment; n++ {
		size += int64(metas[n].size)
		span := metas[n].off + int64(metas[n].size) - metas[0].off
		if span > maxRun || span > 2*size+4096 {
			break
		}
	}
	return n
}

// readRun reads and verifies neighboring entries of a segment.
func readRun(out []*raftpb.Entry, s *segment, metas []meta, index uint64) ([]*raftpb.Entry, error) {
	from, last := metas[0].off, metas[len(metas)-1]
	buf := make([]byte, last.off+int64(last.size)-from)
	if n, err := s.f.ReadAt(buf, from); n < len(buf) {
		return nil, fmt.Errorf("read the Raft log: %w", err)
	}
	for i, m := range metas {
		body := buf[m.off-from:][:m.size]
		e := new(raftpb.Entry)
		if crc32.Checksum(body, castagnoli) != m.crc || proto.Unmarshal(body, e) != nil || e.GetIndex() != index+uint64(i) {
			return nil, corrupt(s.path, m.off, fmt.Sprintf("entry %d is damaged", index+uint64(i)))
		}
		out = append(out, e)
	}
	return out, nil
}

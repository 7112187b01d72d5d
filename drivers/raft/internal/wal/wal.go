package wal

import (
	"errors"
	"fmt"
	"hash/crc32"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/wait"
)

// DefaultCacheBytes is the default of Options.CacheBytes.
const DefaultCacheBytes = 1 << 20

// Options configures a log.
type Options struct {
	// Dir is the directory of the log. Its parent must exist.
	Dir string
	// Continues is the file with the caller's state. The log is of no use without it, so it takes no writes while it is missing. Optional.
	Continues string
	// SegmentBytes is the size at which a segment is closed. Default: 16 MiB.
	SegmentBytes int64
	// Small begins with small segments after each Open. They grow up to SegmentBytes if they fill quickly (segment.go).
	Small bool
	// CacheBytes limits the cache of the newest entries, but the last one always stays. Older entries are read from disk. Default: 1 MiB.
	CacheBytes int64
	// ReadOnly opens the log for reading, and changes nothing on disk.
	ReadOnly bool
	// Progress says how far the caller's own state has come, in the unit of WAL.Stop. Open returns ErrMixed if the state had come
	// further at the last stop. With 0, Open does not compare.
	Progress uint64
	// AcceptMixed makes Open ignore the stop notes, so that it never returns ErrMixed.
	AcceptMixed bool
	// FirstTerm is the term of a new log's hard state, if it is above the snapshot's.
	FirstTerm uint64
	// Fits checks that the caller's state can be continued from the log's snapshot, which may be nil. Open calls Fits before it changes
	// or deletes a segment, and fails with its error. Optional.
	Fits func(*raftpb.Snapshot) error
	// Synced is called after each fsync of frames, with the log locked. The duration includes the write that comes just before the fsync.
	// Synced is not called for the fsync that creates or repairs a segment. Optional.
	Synced func(took time.Duration)
	// Written is called after each write to a segment, with the log locked. Optional.
	Written func(bytes int, took time.Duration)
	// Held reports whether another program is copying the log. The WAL calls Held before it writes. Optional.
	Held func() bool
	// Direct reports whether small frames should bypass the page cache. Syncs are then cheaper, but old entries must be read from the disk.
	// The WAL calls Direct before it writes. Optional; the default is false.
	Direct func() bool
	// Logger receives messages about failures and repairs. Optional.
	Logger *slog.Logger

	files opener // set by Read
}

func (o Options) withDefaults() Options {
	if o.SegmentBytes <= 0 {
		o.SegmentBytes = 16 << 20
	}
	if o.CacheBytes <= 0 {
		o.CacheBytes = DefaultCacheBytes
	}
	if o.Synced == nil {
		o.Synced = func(time.Duration) {}
	}
	if o.Held == nil {
		o.Held = func() bool { return false }
	}
	if o.Direct == nil {
		o.Direct = func() bool { return false }
	}
	if o.Logger == nil {
		o.Logger = slog.New(slog.DiscardHandler)
	}
	return o
}

// Identity names the cluster and the member that own a log.
type Identity struct {
	Cluster, Member uint64
	// Origin identifies the cluster's initial data, and is equal on all members. It is 0 if the cluster started empty, or if an older
	// Keelson version created the log.
	Origin uint64
}

// ErrBroken means that a failed write could not be undone. The log refuses writes until it is opened again.
var ErrBroken = errors.New("the Raft log must be opened again before it can be written to")

// WAL is an open log.
type WAL struct {
	o     Options
	doubt *Doubt
	grown atomic.Int64 // the size to which small segments have grown, or 0
	// failure is what breakDown has put into w.broken. It can be read while a writer hangs.
	failure atomic.Pointer[error]

	// This mutex serializes writers. It guards the fields from w.current to w.metas. A writer may read w.state without locking w.mu.
	writing wait.Mutex
	current *segment  // the segment being written
	begun   time.Time // when that segment was made
	// unrepaired is set between Read and Repair.
	unrepaired *recovery
	// seq and end are the sequence number and the offset of the next frame.
	seq uint64
	end int64
	// pending has the frames that are not yet known to be on disk. They lie between the file offsets w.synced and w.end.
	pending  []byte
	synced   int64
	unproven uint32
	// fresh is set if the next frame must start a new segment, because the current one may have the remains of a failed write.
	fresh   bool
	growing bool // the current segment has no preallocated space, so each frame extends its file
	broken  error
	garbage []uint64 // segments that could not be deleted yet
	retired uint64   // the segments up to this one must not be reused: see Retire
	spare   bool     // an old file is available for reuse
	sectors sectors  // builds the writes to the current segment
	metas   []meta   // buffer that each append reuses

	mu       sync.RWMutex
	state    state
	segments []*segment // from the first needed segment (state.cutPoint.segment) to the current one
	closed   bool
}

// Identity returns the owner of the log.
func (w *WAL) Identity() Identity {
	w.mu.RLock()
	defer w.mu.RUnlock()
	return w.state.id
}

// Size returns the size of the segments on disk, in bytes.
func (w *WAL) Size() (int64, error) {
	w.mu.RLock()
	defer w.mu.RUnlock()
	if w.closed {
		return 0, drivers.ErrClosed
	}
	var sum int64
	for _, s := range w.segments {
		n, err := s.f.Size()
		if err != nil {
			return 0, err
		}
		sum += n
	}
	return sum, nil
}

// Close syncs pending frames and closes the log. Reads in progress can still finish.
func (w *WAL) Close() error { return w.close(func() {}) }

// close implements Close. It calls the callback before it closes the files, if the log is writable and all frames are on disk.
func (w *WAL) close(synced func()) error {
	w.writing.Lock()
	defer w.writing.Unlock()
	if w.closed {
		return nil
	}
	var err error
	if w.broken == nil {
		if err = w.syncPending(); err == nil {
			synced()
		}
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	w.closed = true
	for _, s := range w.segments {
		err = errors.Join(err, s.release())
	}
	return err
}

// Broken returns an error that wraps ErrBroken once a failed write could not be undone. It does not block.
func (w *WAL) Broken() error {
	if p := w.failure.Load(); p != nil {
		return *p
	}
	return nil
}

// breakDown marks the log as broken, and returns the error for the write that could not be undone.
func (w *WAL) breakDown(cause error) error {
	w.broken = fmt.Errorf("%w: %w", ErrBroken, cause)
	w.failure.Store(new(w.broken))
	return fmt.Errorf("%w: %w", drivers.ErrUncertain, cause)
}

func (w *WAL) usable() error {
	if w.closed {
		return drivers.ErrClosed
	}
	return w.broken
}

// segmentAt returns the open segment with the given number. w.mu must be held.
func (w *WAL) segmentAt(number uint32) *segment {
	return w.segments[uint64(number)-w.segments[0].number]
}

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

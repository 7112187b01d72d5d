package wal

import (
	"errors"
	"fmt"
	"io"
	"math"
	"path/filepath"
	"slices"
	"strings"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/internal/base/disk"
)

// Read is the first half of opening a log, and Repair is the second. The comments of this package call both together Open.
//
// Read changes no segment, and the log refuses writes until Repair has succeeded. Until then the last entries may not be on disk, so the
// caller must not store anything that depends on them.
//
// If the log is damaged, Read returns ErrCorrupt with the file and offset. If there is no log, it returns fs.ErrNotExist. It may also
// return ErrNewer, ErrReadOnly, ErrNoSpace or a file system error.
func Read(o Options) (*WAL, error) {
	o = o.withDefaults()
	o.files = opener{readOnly: o.ReadOnly, written: o.Written}
	if o.ReadOnly {
		if there, err := datadir.Exists(o.Dir); err == nil && !there {
			o.Dir += oldSuffix // Replace was interrupted, so the old directory is still the log
		}
	} else if err := recoverDirs(o); err != nil {
		return nil, err
	}
	r := &recovery{o: o, state: state{maxBytes: o.CacheBytes}}
	w, err := r.open()
	if err != nil {
		for _, s := range r.segments {
			err = errors.Join(err, s.release())
		}
		return nil, fmt.Errorf("open the Raft log: %w", classify(err))
	}
	return w, nil
}

// recovery is the state of Open while it reads the log.
type recovery struct {
	o        Options
	numbers  []uint64 // the numbers of all segment files
	temps    []string
	segments []*segment // the segments that are still needed, from state.cutPoint.segment on
	state    state

	frames []frame // the frames of the last segment
	tail   tail
	doubt  *Doubt
}

// tail describes the end of the last segment.
type tail struct {
	end      int64  // offset after the last valid frame
	seq      uint64 // sequence number of the next frame
	unproven []byte // the last frames of the segment; no later frame records that they were synced
}

func (r *recovery) open() (*WAL, error) {
	if err := r.list(); err != nil {
		return nil, err
	}
	last, err := r.readLast()
	if err != nil {
		return nil, err
	}
	if err := r.readOthers(last); err != nil {
		return nil, err
	}
	if r.o.Fits != nil {
		if err := r.o.Fits(r.state.snap); err != nil {
			return nil, err
		}
	}
	if err := r.checkStops(last); err != nil {
		return nil, err
	}
	if err := r.replay(last, r.frames); err != nil {
		return nil, err
	}
	r.frames = nil
	if err := r.check(last); err != nil {
		return nil, err
	}
	w := &WAL{o: r.o, current: last, broken: drivers.ErrReadOnly, doubt: r.doubt, state: r.state, segments: r.segments}
	if !r.o.ReadOnly {
		w.unrepaired = r
	}
	return w, nil
}

func (r *recovery) list() error {
	names, err := listDir(r.o.Dir)
	if err != nil {
		return err
	}
	for _, name := range names {
		if n, ok := segmentNumber(name); ok {
			r.numbers = append(r.numbers, n)
		} else if strings.HasSuffix(name, segmentSuffix+tempSuffix) {
			r.temps = append(r.temps, name)
		}
	}
	if len(r.numbers) == 0 {
		return corrupt(r.o.Dir, 0, "there is no segment")
	}
	slices.Sort(r.numbers)
	return nil
}

// openSegment opens a segment and reads its header.
func (r *recovery) openSegment(number uint64) (*segment, error) {
	path := segmentPath(r.o.Dir, number)
	f, err := r.o.files.open(path)
	if err != nil {
		return nil, err
	}
	b := make([]byte, fileHeader)
	n, err := f.ReadAt(b, 0)
	if err != nil && !errors.Is(err, io.EOF) {
		return nil, errors.Join(err, f.Close())
	}
	h, err := decodeHeader(path, b[:n])
	if err == nil && h.number != number {
		err = corrupt(path, 0, fmt.Sprintf("this is segment %d", h.number))
	}
	if err != nil {
		return nil, errors.Join(err, f.Close())
	}
	return newSegment(h, path, f), nil
}

// readLast reads the last segment. It recovers the end of the log, and all state except the entries.
func (r *recovery) readLast() (*segment, error) {
	s, err := r.openSegment(r.numbers[len(r.numbers)-1])
	if err != nil {
		return nil, err
	}
	r.segments = []*segment{s}
	data, err := readAll(s.f, nil)
	if err != nil {
		return nil, err
	}
	r.frames = s.scan(data, math.MaxUint64)
	if r.tail, err = findTail(s, data, r.frames); err != nil {
		return nil, err
	}
	for _, f := range r.frames {
		if err := r.state.learn(f.records); err != nil {
			return nil, corrupt(s.path, f.off, err.Error())
		}
	}
	if m := r.state.cutPoint.segment; m == 0 || m > s.number {
		return nil, corrupt(s.path, fileHeader, "the segment has no valid cut point")
	}
	return s, r.judgeEnd(s, data)
}

// findTail finds the end of the last segment. It returns an error if the segment's initial content is damaged.
func findTail(s *segment, data []byte, frames []frame) (tail, error) {
	t := tail{end: fileHeader, seq: s.first}
	proven := s.first - 1
	for _, f := range frames {
		t.end, t.seq, proven = f.end, f.seq+1, max(proven, f.proves())
	}
	// The initial content was synced before the segment got its name, so no crash can have torn it.
	if t.end < s.initialSize {
		return t, corrupt(s.path, t.end, "the frame is not valid, and was on disk when the segment was made")
	}
	from := t.end
	for _, f := range slices.Backward(frames) {
		if onDisk := f.seq <= proven || f.off < s.initialSize; onDisk {
			break
		}
		from = f.off
	}
	t.unproven = slices.Clone(data[from:t.end])
	return t, nil
}

// readOthers replays the needed segments before the last one.
func (r *recovery) readOthers(last *segment) error {
	var others []*segment
	for n := r.state.cutPoint.segment; n < last.number; n++ {
		if !slices.Contains(r.numbers, n) {
			return corrupt(segmentPath(r.o.Dir, n), 0, "the segment is missing")
		}
		s, err := r.openSegment(n)
		if err != nil {
			return err
		}
		others = append(others, s)
		r.segments = slices.Concat(others, []*segment{last})
	}
	var buf []byte
	for i, s := range others {
		until := r.segments[i+1].first
		var err error
		if buf, err = readAll(s.f, buf); err != nil {
			return err
		}
		// This segment was synced before the next one was made. So a frame that is missing here is damage, and not a torn write.
		frames := s.scan(buf, until)
		if n := s.first + uint64(len(frames)); n != until || len(frames) == 0 {
			return corrupt(s.path, endOf(frames), fmt.Sprintf("frame %d is not valid, and the next segment begins with %d", n, until))
		}
		if err := r.replay(s, frames); err != nil {
			return err
		}
	}
	return nil
}

func endOf(frames []frame) int64 {
	if len(frames) == 0 {
		return fileHeader
	}
	return frames[len(frames)-1].end
}

// learn applies all records of a frame except the entries.
func (s *state) learn(records []byte) error {
	return eachRecord(records, func(kind byte, _ int, body []byte) error {
		switch kind {
		case recEntry:
			return nil
		case recHardState:
			s.hard = new(raftpb.HardState)
			return proto.Unmarshal(body, s.hard)
		case recSnapshot:
			s.snap = new(raftpb.Snapshot)
			return proto.Unmarshal(body, s.snap)
		case recCutPoint:
			v, err := decodeNumbers(body)
			s.cutPoint = cutPoint{index: v[0], term: v[1], segment: v[2]}
			return err
		case recIdentity:
			v, err := decodeNumbers(body)
			s.id = Identity{Cluster: v[0], Member: v[1], Origin: v[2]}
			return err
		}
		return errRecord
	})
}

// replay adds the entries of a segment to r.state. It must be called after readLast, which sets r.state.cutPoint.
func (r *recovery) replay(s *segment, frames []frame) error {
	for i, f := range frames {
		s.syncedTo(f.end)
		err := eachRecord(f.records, func(kind byte, at int, body []byte) error {
			if kind != recEntry {
				return r.sameLog(i, kind, body)
			}
			e := new(raftpb.Entry)
			if err := proto.Unmarshal(body, e); err != nil {
				return err
			}
			r.state.put(e, newMeta(e, s.number, f.off+frameHeader+int64(at), body))
			return nil
		})
		if err != nil {
			return corrupt(s.path, f.off, err.Error())
		}
	}
	return nil
}

// sameLog checks that the identity in a segment's first frame is the identity of this log.
func (r *recovery) sameLog(frame int, kind byte, body []byte) error {
	if kind != recIdentity || frame > 0 {
		return nil
	}
	v, err := decodeNumbers(body)
	if err == nil && (Identity{Cluster: v[0], Member: v[1], Origin: v[2]}) != r.state.id {
		err = errors.New("the segment is another member's")
	}
	return err
}

// check verifies that Raft can start from the recovered state.
func (r *recovery) check(last *segment) error {
	s := &r.state
	if s.gap {
		return corrupt(last.path, r.tail.end, fmt.Sprintf("entries are missing after %d", s.last()))
	}
	if !slices.IsSorted([]uint64{s.cutPoint.index, s.snapIndex(), s.hard.GetCommit(), s.last()}) {
		return corrupt(last.path, r.tail.end, fmt.Sprintf("impossible state: compacted to %d, snapshot at %d, committed to %d and ending at %d", s.cutPoint.index, s.snapIndex(), s.hard.GetCommit(), s.last()))
	}
	return nil
}

// Repair removes the effects of a crash, and syncs the result. It does nothing if the log is read-only or already repaired.
func (w *WAL) Repair() error {
	w.writing.Lock()
	defer w.writing.Unlock()
	if w.unrepaired == nil {
		return nil
	}
	if err := w.unrepaired.finish(w); err != nil {
		return fmt.Errorf("open the Raft log: %w", classify(err))
	}
	w.unrepaired = nil
	return nil
}

// finish makes the recovered frames durable, and deletes unneeded files. It writes the unproven frames again: an fsync of the previous
// process may have failed, and they could then be in the page cache alone. The next frame starts a new segment, so that it cannot
// overwrite the remains of a failed write.
func (r *recovery) finish(w *WAL) error {
	t, o, last := r.tail, r.o, w.current
	if err := rewrite(last.f, t.unproven, t.end-int64(len(t.unproven))); err != nil {
		return fmt.Errorf("rewrite the end: %w", err)
	}
	if err := disk.SyncStrictly(o.Dir); err != nil {
		return fmt.Errorf("sync the directory: %w", err)
	}
	for _, name := range r.temps {
		if err := disk.RemoveFile(filepath.Join(o.Dir, name)); err != nil {
			o.Logger.Warn("deleting an unfinished segment", "segment", name, "error", err)
		}
	}
	w.seq, w.end, w.synced, w.fresh, w.broken = t.seq, t.end, t.end, true, nil
	for _, n := range r.numbers {
		if n < r.state.cutPoint.segment {
			w.garbage = append(w.garbage, n)
		}
	}
	w.collect(nil)
	return nil
}

package wal

import (
	"cmp"
	"encoding/binary"
	"errors"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/damage"
)

// Salvaged is what the valid frames of a damaged log say.
type Salvaged struct {
	Identity Identity
	Commit   uint64
	// Snapshots has every snapshot that was found, oldest first.
	Snapshots []*raftpb.Snapshot
	// Entries ascend, and may have gaps. They include compacted ones. An entry before a gap may have been overwritten in that gap.
	Entries []*raftpb.Entry
	// Whole is set if no frame can be missing after the last entry.
	Whole bool
	// Stopped is set if the newest segment has a stop note. Progress is that of the note, or 0.
	Stopped  bool
	Progress uint64
}

// damagedSegment is a segment that may be damaged anywhere.
type damagedSegment struct {
	header // only header.seal and header.number are certain to be set
	data   []byte
	frames []frame
}

// Salvage reads every valid frame in the log's directory, also after damage, in garbage and in the spare file. It changes nothing.
func Salvage(o Options) (*Salvaged, error) {
	o = o.withDefaults()
	segments, newest, err := readDamaged(o.Dir)
	if err != nil {
		return nil, err
	}
	frames := map[uint64]frame{}
	for i, w := range segments {
		// A failed write can leave a valid frame behind. The next segment reuses that frame's sequence number, so the frames from its
		// first number on were never part of the log. That number is unknown if the next segment's header is damaged.
		endUnknown := i+1 == len(segments) || segments[i+1].first == 0
		for _, f := range w.frames {
			if endUnknown || f.seq < segments[i+1].first {
				frames[f.seq] = f
			}
		}
	}
	s, last := new(Salvaged), uint64(0)
	var st state
	for _, seq := range slices.Sorted(maps.Keys(frames)) {
		before := st.snap
		hasEntries, err := s.add(frames[seq].records)
		if err = errors.Join(err, st.learn(frames[seq].records)); err != nil {
			s.Whole = false
			continue
		}
		if st.snap != before {
			s.Snapshots = append(s.Snapshots, st.snap)
		}
		// Only the frames after the last entry matter here. A missing one may have had later entries.
		noFrameMissing := seq == 1 || s.Whole && seq == last+1
		s.Whole = hasEntries || noFrameMissing
		last = seq
	}
	s.Identity, s.Commit = st.id, st.hard.GetCommit()
	if newestUnreadable := len(segments) == 0 || segments[len(segments)-1].number != newest; newestUnreadable {
		s.Whole = false
		return s, nil
	}
	s.judgeEnd(segments[len(segments)-1], &st, o)
	return s, nil
}

// add adds the entries of a frame, and reports whether it has any.
func (s *Salvaged) add(records []byte) (found bool, err error) {
	err = eachRecord(records, func(kind byte, _ int, body []byte) error {
		if kind != recEntry {
			return nil
		}
		e := new(raftpb.Entry)
		if err := proto.Unmarshal(body, e); err != nil {
			return err
		}
		for n := len(s.Entries); n > 0 && s.Entries[n-1].GetIndex() >= e.GetIndex(); n-- {
			s.Entries = s.Entries[:n-1]
		}
		s.Entries, found = append(s.Entries, e), true
		return nil
	})
	return found, err
}

// judgeEnd reads the stop note of the newest segment, and clears s.Whole unless the end of that segment is certain (end.go).
func (s *Salvaged) judgeEnd(w damagedSegment, st *state, o Options) {
	m := remains{segment: &segment{header: w.header}, id: st.id, data: w.data, unused: st.cutPoint.segment == 1}
	if at := len(w.data) - stopBytes; at >= 0 {
		progress := binary.LittleEndian.Uint64(w.data[at+16:])
		if m.stopped = slices.Equal(w.data[at:], m.stopNote(progress)); m.stopped {
			s.Stopped = true
			s.Progress = progress
		}
	}
	if len(w.frames) == 0 {
		s.Whole = false
		return
	}
	last := w.frames[len(w.frames)-1]
	m.off, m.seq = last.end, last.seq+1
	if m.stopped {
		m.data = w.data[:max(m.off, int64(len(w.data))-stopBytes)]
	}
	m.full = m.lacksRoom(w.frames, o.closedAt(len(w.data)))
	s.Whole = s.Whole && m.off >= w.initialSize && m.damage() == "" && m.doubt() == ""
}

// readDamaged returns the segments whose salt is known, in order, and the highest number of any segment file.
func readDamaged(dir string) (segments []damagedSegment, newest uint64, _ error) {
	files, err := os.ReadDir(dir)
	if errors.Is(err, fs.ErrNotExist) {
		dir += oldSuffix // Replace was interrupted, so the old directory is still the log
		files, err = os.ReadDir(dir)
	}
	if err != nil {
		return nil, 0, err
	}
	for _, file := range files {
		if !IsSegment(file.Name()) {
			continue
		}
		number, named := segmentNumber(file.Name())
		newest = max(newest, number)
		path := filepath.Join(dir, file.Name())
		data, err := readPastErrors(path)
		if err != nil {
			return nil, 0, err
		}
		h, err := decodeHeader(path, data)
		switch {
		case errors.Is(err, drivers.ErrNewer):
			return nil, 0, err
		case err == nil:
			segments = append(segments, damagedSegment{h, data, h.seal.carve(data)})
		case named:
			if w, ok := withoutHeader(number, data); ok {
				segments = append(segments, w)
			}
		}
	}
	slices.SortFunc(segments, func(a, b damagedSegment) int { return cmp.Compare(a.number, b.number) })
	return segments, newest, nil
}

// readPastErrors reads a file. It returns zeros for the blocks that the disk cannot read.
func readPastErrors(path string) ([]byte, error) {
	f, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	info, err := f.Stat()
	if err != nil {
		return nil, err
	}
	data := make([]byte, info.Size())
	if _, err := f.ReadAt(data, 0); err != nil {
		for at := 0; at < len(data); at += blockBytes {
			_, _ = f.ReadAt(data[at:min(at+blockBytes, len(data))], int64(at))
		}
	}
	return data, nil
}

// withoutHeader reads a segment with a damaged header. It tries the salt of the stop note, and that of the header with up to one bit
// flipped. Only the right salt makes a frame valid.
func withoutHeader(number uint64, data []byte) (damagedSegment, bool) {
	if len(data) < fileHeader+frameHeader {
		return damagedSegment{}, false
	}
	salt := binary.LittleEndian.Uint64(data[16:])
	for bit := range 64 {
		if _, ok := newSeal(salt^1<<bit).decode(data, fileHeader); ok {
			salt ^= 1 << bit
			break
		}
	}
	w := damagedSegment{number: number, seal: newSeal(salt), data: data}
	if w.frames = w.seal.carve(data); len(w.frames) > 0 {
		return w, true
	}
	note := data[len(data)-stopBytes:]
	if string(note[:len(stopMagic)]) != stopMagic {
		return damagedSegment{}, false
	}
	w.seal = newSeal(binary.LittleEndian.Uint64(note[len(stopMagic):]))
	w.frames = w.seal.carve(data)
	return w, true
}

// carve returns the valid frames anywhere in a segment. It undoes one flipped bit in a short frame that follows a valid one.
func (s seal) carve(data []byte) (frames []frame) {
	for off := int64(fileHeader); off+frameHeader <= int64(len(data)); off += frameAlign {
		f, ok := s.decode(data, off)
		if !ok && off == endOf(frames) {
			f, ok = s.repairBit(data, off)
		}
		if ok {
			frames, off = append(frames, f), f.end-frameAlign
		}
	}
	return frames
}

// repairBit looks for one bit that makes the frame at off valid, and flips it in data.
func (s seal) repairBit(data []byte, off int64) (frame, bool) {
	b := data[off:min(off+damage.MendBytes, int64(len(data)))]
	size := frameHeader
	if n := frameSize(uint64(binary.LittleEndian.Uint32(b[8:]))); n <= int64(len(b)) {
		size = int(n)
	}
	for bit := range 8 * size {
		b[bit/8] ^= 1 << (bit % 8)
		if _, ok := s.decode(b, 0); ok {
			return s.decode(data, off)
		}
		b[bit/8] ^= 1 << (bit % 8)
	}
	return frame{}, false
}

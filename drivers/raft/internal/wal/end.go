package wal

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"slices"

	"github.com/keelson-io/keelson/drivers"
)

// This file judges the bytes after the last valid frame of the log. No later frame proves that the last write was synced. So an invalid
// frame there may be a torn write, which nobody was told of, or damage to an acknowledged one. There are three verdicts.
//
// The end is damaged if no crash can have left it. Only then does Open refuse it. An invalid frame is damaged in four cases:
//   - A later frame records it as proven.
//   - The segment has a stop note, which is written only after all frames are on disk.
//   - It matches its CRC, but its magic number or one bit of its length is wrong.
//   - It was written over zeros, and no bytes that are still zero can explain the wrong CRC. Over the old content of a reused file,
//     a torn frame can look like any damaged one. If the frame spans several 4 KiB blocks, one flipped bit must explain the CRC,
//     because a power cut can destroy the block that flash is writing.
//
// The end is certain if a stop note directly follows the last frame. It is also certain if the rest of that frame's sector is unused,
// because the next frame would have begun there. Then the file must also have no trace of a later frame, and no note that a newer
// segment was begun.
//
// Every other end is uncertain, and Open reports a Doubt. Such an end looks the same after a crash as after the loss of synced frames.
//
// So flipped bits, destroyed sectors, a shortened file and a deleted one never remove a synced frame in silence. One loss goes
// unnoticed: the sector or block in which the last frames began returns to its earlier content, and no trace of them remains. The
// files are then those of a crash before these writes.

// Doubt describes an uncertain end of the log. A crash alone can cause it, and then no synced frame is lost.
type Doubt struct {
	// Path and Offset locate the end of the last valid frame.
	Path   string
	Offset int64
	// Why says what was found there.
	Why string
}

// Doubt returns nil if the end of the log was certain when the log was opened.
func (w *WAL) Doubt() *Doubt { return w.doubt }

// remains are the bytes after the last valid frame.
type remains struct {
	*segment
	id      Identity
	data    []byte // the whole segment, without its stop note
	off     int64  // where the remains begin in data
	seq     uint64 // the sequence number that a frame at off would have
	stopped bool   // the segment has a stop note
	unused  bool   // the segment's file cannot be a reused one
	full    bool   // the segment has no room for another frame as large as its largest
}

// judgeEnd returns an error if the last segment's end is damaged. Otherwise it sets r.doubt if that end is uncertain.
func (r *recovery) judgeEnd(s *segment, data []byte) error {
	_, stopped, err := s.readStop()
	if err != nil {
		return err
	}
	m := remains{segment: s, id: r.state.id, data: data, off: r.tail.end, seq: r.tail.seq, stopped: stopped}
	if stopped {
		m.data = data[:max(m.off, int64(len(data))-stopBytes)]
	}
	m.unused = r.state.cutPoint.segment == 1 // no segment was ever dropped
	m.full = m.lacksRoom(r.frames, r.o.closedAt(len(data)))
	if what := m.damage(); what != "" {
		return corrupt(s.path, m.off, what)
	}
	if why := m.doubt(); why != "" {
		r.doubt = &Doubt{s.path, m.off, why}
	}
	return nil
}

func (m remains) rest() []byte { return m.data[m.off:] }

// lacksRoom reports whether one more of these frames would grow the segment beyond its limit.
func (m remains) lacksRoom(frames []frame, limit int64) bool {
	return slices.ContainsFunc(frames, func(f frame) bool { return m.off+f.end-f.off > limit })
}

// begun reports whether the remains begin with the segment's magic number.
func (m remains) begun() bool {
	return len(m.rest()) >= 4 && binary.LittleEndian.Uint32(m.rest()) == m.seal.magic
}

// numbered reports whether the remains have the next sequence number where a frame would have it.
func (m remains) numbered() bool {
	return len(m.rest()) >= frameHeader && binary.LittleEndian.Uint64(m.rest()[16:]) == m.seq
}

// damage says why no crash can have left the remains, or returns "".
func (m remains) damage() string {
	if f, ok := m.proof(m.data, m.off+frameAlign, m.seq); ok {
		return fmt.Sprintf("the frame is not valid, and was on disk when the one at offset %d was written", f.off)
	}
	if m.stopped {
		if _, later := m.proof(m.data, m.off, 0); later || m.begun() {
			return "the frame is not valid, and was on disk when the server stopped"
		}
	}
	if m.headerDamaged() || m.begun() && m.writtenWhole() {
		return "the frame is not valid, although it was written completely"
	}
	return ""
}

// headerDamaged reports whether a frame matches its CRC, but has a wrong magic number or one wrong bit in its length. No tear does that:
// a tear that hits one of those fields also hits the CRC or the sequence number.
func (m remains) headerDamaged() bool {
	if !m.numbered() {
		return false
	}
	b := slices.Clone(m.rest())
	binary.LittleEndian.PutUint32(b, m.seal.magic)
	length := binary.LittleEndian.Uint32(b[8:])
	if _, ok := m.seal.decode(b, 0); ok {
		return true
	}
	if (m.off+16)%sectorBytes == 0 {
		return false // the length is at the end of a sector, where a tear can hit it alone
	}
	for bit := range 32 {
		binary.LittleEndian.PutUint32(b[8:], length^(1<<bit))
		if _, ok := m.seal.decode(b, 0); ok {
			return true
		}
	}
	return false
}

// writtenWhole reports whether every byte of the invalid frame was written. That can be known only if the frame was written over zeros.
// A tear then leaves zeros at the end of a sector or of the frame.
func (m remains) writtenWhole() bool {
	b := m.rest()
	if len(b) < frameHeader {
		return false
	}
	length := binary.LittleEndian.Uint32(b[8:])
	size := frameSize(uint64(length))
	if size > int64(len(b)) || !m.overZeros(size) {
		return false
	}
	// A power cut can fill the block that flash is writing with any bytes. The magic number vouches only for the frame's first block.
	spansBlocks := m.off+size > roundUp(m.off+1, blockBytes)
	if spansBlocks && !m.seal.oneBitOff(b[:size]) {
		return false
	}
	end := frameHeader + m.withoutPadding(b[frameHeader:frameHeader+int64(length)])
	// A program that copies the file during the write may also miss bytes in the middle of a sector.
	if bytes.Contains(b[:end], make([]byte, 32)) {
		return false
	}
	var open []int64 // the bytes that may not have been written
	for from := int64(0); from < end; {
		to := min(roundUp(m.off+from+1, sectorBytes)-m.off, end)
		for at := to - 1; at >= from && b[at] == 0; at-- {
			open = append(open, at)
		}
		from = to
	}
	// Four free bytes can match any CRC.
	return len(open) < 4 && !m.seal.completes(slices.Clone(b[:size]), open)
}

// overZeros reports whether the file had only zeros on disk where a frame of the given size was to be written. In a reused file that
// holds only for the rest of a block that an earlier, synced frame has cleared (sectors.around).
func (m remains) overZeros(size int64) bool {
	block := m.off / blockBytes * blockBytes
	// The count of unproven frames may be old content if it is in another sector than the magic number.
	proven := (m.off+frameAlign)%sectorBytes != 0 && binary.LittleEndian.Uint32(m.rest()[12:]) == 0
	// The writes of earlier frames began in this block and cleared it, and the frame does not leave it.
	inClearedBlock := m.initialSize <= block && block < m.off && m.off+size <= block+blockBytes
	return m.unused || proven && inClearedBlock
}

// withoutPadding returns the length of a frame's records, without the zeros of WAL.pad.
func (m remains) withoutPadding(records []byte) int64 {
	id := bytes.TrimRight(numbered{recIdentity, [3]uint64{m.id.Cluster, m.id.Member, m.id.Origin}}.append(nil), "\x00")
	end := len(records)
	_ = eachRecord(records, func(kind byte, at int, body []byte) error {
		if kind == recIdentity && at+len(body) == len(records) {
			end = min(end, at+len(id))
		}
		return nil
	})
	return int64(end)
}

// mismatch returns the bits in which a frame's CRC differs from that of its content.
func (s seal) mismatch(frame []byte) uint32 {
	return binary.LittleEndian.Uint32(frame[4:]) ^ crc32.Update(s.seed, castagnoli, frame[8:])
}

// oneBitOff reports whether one flipped bit explains a frame's wrong CRC. It tries the bits of the CRC, and then the content's bits
// from the last to the first. Each one's effect is the previous one's, after one more step of the CRC.
func (s seal) oneBitOff(frame []byte) bool {
	found, effect := s.mismatch(frame), uint32(1<<31)
	for range 8 * (len(frame) - 4) {
		if effect == found {
			return true
		}
		effect = effect>>1 ^ (effect&1)*crc32.Castagnoli
	}
	return false
}

// completes reports whether some values of the bytes at the given offsets make a frame match its CRC. A CRC is linear. So the question
// is whether the mismatch is a sum of the changes that the single bits cause.
func (s seal) completes(frame []byte, open []int64) bool {
	var basis []uint32
	reduce := func(v uint32) uint32 {
		for _, b := range basis {
			v = min(v, v^b)
		}
		return v
	}
	found := s.mismatch(frame)
	for _, at := range open {
		for bit := range 8 {
			frame[at] ^= 1 << bit
			basis = append(basis, reduce(found^s.mismatch(frame)))
			frame[at] ^= 1 << bit
		}
	}
	return reduce(found) == 0
}

// doubt says why synced frames may be missing, or returns "".
func (m remains) doubt() string {
	rest := m.rest()
	sector := rest[:min(int64(len(rest)), roundUp(m.off, sectorBytes)-m.off)] // the rest of the last frame's sector
	// In a reused file, old bytes follow the initial content.
	oldBytes := m.off == m.initialSize && !m.unused && !m.numbered()
	sectorWritten := !oldBytes && len(bytes.TrimLeft(sector, "\x00")) > 0
	switch {
	case m.stopped && len(rest) == 0:
		return ""
	case len(rest) < frameAlign:
		return "the file ends there: it was not preallocated, or it was shortened, or a newer file is missing"
	case m.begun() && len(rest) < frameHeader,
		m.begun() && frameSize(uint64(binary.LittleEndian.Uint32(rest[8:]))) > int64(len(rest)):
		return "the file ends inside a frame: a write was interrupted, or the file was shortened"
	case m.begun(), sectorWritten:
		return "an invalid frame follows: a write was interrupted, or the frame was damaged"
	case len(sector) == 0:
		return "the last frame ends with its sector, so the loss of later sectors would leave no trace"
	case m.full && !m.stopped:
		return "the file is full, so the loss of a newer file would leave no trace"
	case bytes.HasSuffix(rest, m.nextNote()):
		return "a newer file was begun, and is missing"
	case !m.stopped && m.writtenBeyond():
		return "parts of a later frame follow: a write was interrupted, or the disk has lost a sector"
	}
	return ""
}

// writtenBeyond reports whether the remains have a trace of a write, although they begin like unused space.
func (m remains) writtenBeyond() bool {
	zeros := m.rest() // the part that had only zeros when the last valid frame was written; see overZeros
	if block := m.off / blockBytes * blockBytes; !m.unused && m.initialSize <= block {
		zeros = m.data[m.off:min(block+blockBytes, int64(len(m.data)))]
	} else if !m.unused {
		zeros = nil
	}
	if bytes.Count(zeros, []byte{0}) < len(zeros) {
		return true
	}
	if m.unused {
		return false
	}
	_, later := m.proof(m.data, m.off, 0)
	return later
}

// A stop note fills the last bytes of a segment's file, after the last frame. It says that the log was closed there:
//
//	magic (8), the segment's salt (8), progress (8), the complement of progress (8)
//
// Only the last segment has a stop note, and only while the log is closed. Open durably cuts off those bytes before a new segment is
// made, in every Keelson version. So no crash leaves a note in an earlier segment. Such a note proves that an old file was put among
// newer ones.
const (
	stopMagic = "keelstop"
	stopBytes = 32
)

// ErrMixed means that the files are from different moments, as after a copy was put back over newer files.
var ErrMixed = fmt.Errorf("%w: the files are from different moments", drivers.ErrCorrupt)

// Stop is like Close, but leaves a stop note. The argument says how far the caller's own state is durable, or is 0 if that is unknown.
// The number must never decrease during the life of the log. See Options.Progress.
func (w *WAL) Stop(progress uint64) error {
	return w.close(func() {
		// The note needs no sync. Without it, the stop merely looks like a crash.
		var size int64
		err := w.endInsideSector()
		if err == nil {
			size, err = w.current.f.Size()
		}
		if err == nil {
			// Use preallocated space if there is some, because the disk may be full.
			_, err = w.current.f.WriteAt(w.current.stopNote(progress), max(size-stopBytes, w.end))
		}
		if err != nil {
			w.o.Logger.Warn("the stop could not be recorded in the Raft log", "segment", w.current.path, "error", err)
		}
	})
}

// endInsideSector appends an empty frame if the log ends with a sector, and unused space follows. Open would doubt such an end, because
// the loss of the following sectors leaves no trace.
func (w *WAL) endInsideSector() error {
	if w.fresh || w.growing || w.end%sectorBytes != 0 {
		return nil
	}
	_, err := w.append(&batch{}, true)
	return err
}

func (s *segment) stopNote(progress uint64) []byte {
	note := []byte(stopMagic)
	for _, v := range []uint64{s.seal.salt, progress, ^progress} {
		note = binary.LittleEndian.AppendUint64(note, v)
	}
	return note
}

// nextNote returns the last bytes of a file whose segment has a successor. The note lets Open notice that the newest file was deleted.
func (s *segment) nextNote() []byte {
	return binary.LittleEndian.AppendUint64([]byte("keelnext"), s.seal.salt)
}

// noteNext notes in the current segment that its successor exists. The note needs no sync and may fail, because it only adds a warning.
// It never shares a block with a frame. A segment without such a block looks full or shortened, which causes the same warning.
func (w *WAL) noteNext() {
	note := w.current.nextNote()
	if size, err := w.current.f.Size(); err == nil && size-int64(len(note)) >= roundUp(w.end, blockBytes) {
		_, _ = w.current.f.WriteAt(note, size-int64(len(note)))
	}
}

// readStop returns the progress in the segment's stop note, and reports whether there is a note.
func (s *segment) readStop() (progress uint64, stopped bool, err error) {
	size, err := s.f.Size()
	if err != nil {
		return 0, false, err
	}
	note := make([]byte, stopBytes)
	if _, err := s.f.ReadAt(note, size-stopBytes); err != nil && !errors.Is(err, io.EOF) {
		return 0, false, err
	}
	progress = binary.LittleEndian.Uint64(note[16:])
	return progress, slices.Equal(note, s.stopNote(progress)), nil
}

// checkStops returns ErrMixed if a stop note contradicts the other files.
func (r *recovery) checkStops(last *segment) error {
	if r.o.AcceptMixed {
		return nil
	}
	for _, s := range r.segments {
		switch progress, stopped, err := s.readStop(); {
		case err != nil:
			return err
		case stopped && s != last:
			return continued(s, last)
		case stopped && r.o.Progress != 0 && r.o.Progress < progress: // an old database was put beside a newer log
			return fmt.Errorf("%w: the database ends at position %d, but it ended at %d when the server stopped writing %s", ErrMixed, r.o.Progress, progress, s.path)
		}
	}
	// Garbage with a note is harmless if a newer copy was put over older files. So it counts only if the caller's state is as old.
	for _, number := range r.numbers[:slices.Index(r.numbers, r.segments[0].number)] {
		s, err := r.openSegment(number)
		if err != nil {
			continue // garbage need not be readable
		}
		progress, stopped, _ := s.readStop()
		_ = s.release()
		if stopped && progress != 0 && progress == r.o.Progress {
			return continued(s, last)
		}
	}
	return nil
}

func continued(stopped, last *segment) error {
	return fmt.Errorf("%w: %s is from a stopped server, but %s was written after a later start", ErrMixed, stopped.path, last.path)
}

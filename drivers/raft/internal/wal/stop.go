package wal

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"slices"

	"github.com/keelson-io/keelson/drivers"
)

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

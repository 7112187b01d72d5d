package wal

import (
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"time"

	"github.com/keelson-io/keelson/drivers"
)

// maxPending is how much is written without a sync at most: it is kept in memory to be written anew.
const maxPending = 1 << 20

// write writes a frame and gives the places of the batch's entries, until the next write. room is how much of
// a segment it may use. After an error the frame is not in the log (W3).
func (w *WAL) write(b *batch, sync bool, room int64) ([]meta, error) {
	size := b.size()
	if size > maxRecords {
		return nil, fmt.Errorf("%d bytes are too many for one write to the Raft log; the limit is %d", size, uint64(maxRecords))
	}
	if w.fresh || w.end+frameSize(size) > room || !w.growing && w.o.Held() {
		if err := w.syncPending(); err != nil {
			return nil, err
		}
		im, err := newImage(w.current.number+1, w.seq, w.state.head(), b)
		if err != nil {
			return nil, err
		}
		return im.metas, w.rotate(im)
	}
	return w.append(b, sync)
}

// append writes a frame to the current segment.
func (w *WAL) append(b *batch, sync bool) ([]meta, error) {
	start := len(w.pending)
	buf, metas, err := b.append(w.current.seal.open(w.pending), w.metas[:0], w.current.number, w.synced)
	w.metas = metas
	if err != nil {
		w.pending = buf[:start]
		return nil, err
	}
	if sync {
		buf = w.pad(buf, start)
	}
	buf = w.current.seal.close(buf, start, w.seq, w.unproven)
	w.pending = buf
	if _, err := w.current.f.WriteAt(w.wholeBlocks(buf[start:]), w.end); err != nil {
		return nil, w.settle(fmt.Errorf("write to the Raft log: %w", err))
	}
	if sync || len(buf) > maxPending {
		if err := w.datasync(); err != nil {
			return nil, w.settle(fmt.Errorf("sync the Raft log: %w", err))
		}
	}
	w.end += int64(len(buf) - start)
	w.seq++
	w.unproven++
	if sync || len(buf) > maxPending {
		w.proven()
	}
	return metas, nil
}

// blockBytes is what a file system writes at least.
const blockBytes = 4096

// wholeBlocks adds zeros to a frame that ends in a new block. Otherwise the system would first read the block's old content from the disk.
func (w *WAL) wholeBlocks(frame []byte) []byte {
	end := w.end + int64(len(frame))
	rest := -end & (blockBytes - 1)
	if w.growing || end+rest-blockBytes < w.end || end+rest > w.o.withReserve() {
		return frame
	}
	return append(frame, make([]byte, rest)...)
}

// pad fills up the last block of a frame if another frame like it would not fit there: the block would be written twice, and the other frame would take two. What fills it
// is the log's identity once more, with zeros behind the numbers, which every version passes over.
func (w *WAL) pad(buf []byte, start int) []byte {
	size := frameSize(uint64(len(buf) - start - frameHeader))
	end := w.end + size
	room := int(-end & (blockBytes - 1))
	if int64(room) >= size || end+int64(room) > w.o.withReserve() {
		return buf
	}
	room += int(size) - (len(buf) - start) // the frame's own alignment
	id := numbered{recIdentity, [3]uint64{w.state.id.Cluster, w.state.id.Member, w.state.id.Origin}}
	length := room - 3
	body := id.append(make([]byte, 0, blockBytes))
	if length < len(body) {
		return buf
	}
	buf = append(buf, id.kind, byte(length)|0x80, byte(length>>7))
	return append(buf, body[:length]...)
}

// datasync brings what was written to the current segment to disk.
func (w *WAL) datasync() error {
	start := time.Now()
	err := w.current.f.Datasync()
	w.o.Synced(time.Since(start))
	return err
}

// proven notes that all that was written is on disk.
func (w *WAL) proven() {
	w.synced, w.unproven, w.pending = w.end, 0, w.pending[:0]
	if cap(w.pending) > maxPending {
		w.pending = nil
	}
}

// syncPending syncs what was written without.
func (w *WAL) syncPending() error {
	if w.unproven == 0 {
		return nil
	}
	if err := w.datasync(); err != nil {
		return w.settle(fmt.Errorf("sync the Raft log: %w", err))
	}
	w.proven()
	return nil
}

// settle puts the log back to how it was before a write or an fsync that failed, and gives the error to return. What is behind the last
// good frame is cut off; the good ones that were not proven are written anew, since the failed fsync may have given them
// up (W4); all of it is synced. Then the call has certainly failed. If this fails too, it is not known what a crash or another fsync
// makes of it, and the log is broken.
//
// The next frame goes into a new segment all the same: this one has lost its preallocated room, and if the cut comes back it must not matter (W5).
func (w *WAL) settle(cause error) error {
	w.pending = w.pending[:w.end-w.synced]
	if err := rewrite(w.current.f, w.pending, w.synced); err != nil {
		w.broken = fmt.Errorf("%w: %w", ErrBroken, errors.Join(cause, err))
		return fmt.Errorf("%w: %w", drivers.ErrUncertain, errors.Join(cause, err))
	}
	w.o.Logger.Warn("a write to the Raft log failed and was undone", "segment", w.current.path, "offset", w.end, "error", cause)
	w.proven()
	w.fresh = true
	return classify(cause)
}

// rewrite makes what a segment has from an offset on be these bytes and nothing else, durably.
func rewrite(f file, b []byte, off int64) error {
	if err := f.Truncate(off + int64(len(b))); err != nil {
		return err
	}
	if len(b) > 0 {
		if _, err := f.WriteAt(b, off); err != nil {
			return err
		}
	}
	return f.Sync()
}

// rotate makes a segment and goes on in it. All that counts of the current one was synced.
func (w *WAL) rotate(im image) error {
	if err := w.inPlace(); err != nil {
		return err
	}
	size, reuse := max(w.o.withReserve(), im.born), ""
	if w.o.Held() {
		size = im.born
	} else if w.spare && size == w.o.withReserve() {
		w.spare, reuse = false, w.sparePath()
	}
	s, err := im.make(w.o.fs, w.o.Dir, size, reuse)
	if err != nil {
		err = fmt.Errorf("make a segment of the Raft log: %w", err)
		if errors.Is(err, errUnsettled) {
			w.broken = fmt.Errorf("%w: %w", ErrBroken, err)
			return fmt.Errorf("%w: %w", drivers.ErrUncertain, err)
		}
		return classify(err)
	}
	w.mu.Lock()
	w.segments = append(w.segments, s)
	w.mu.Unlock()
	w.current, w.fresh, w.growing = s, false, size == im.born
	w.seq += im.frames
	w.end = im.born
	w.unproven = 0
	w.proven()
	return nil
}

// inPlace fails if the log's files were deleted or moved. The directory may hold a backup by now, which must stay as it is.
func (w *WAL) inPlace() error {
	if !w.current.f.IsAt(w.current.path) {
		return fmt.Errorf("%s was deleted, moved or replaced while the server runs", w.current.path)
	}
	return nil
}

// dropBefore deletes the segments before a number, which a mark on disk does not need (W8).
func (w *WAL) dropBefore(number uint64) {
	w.mu.Lock()
	n := 0
	for ; w.segments[n].number < number; n++ {
		w.garbage = append(w.garbage, w.segments[n].number)
	}
	old := slices.Clone(w.segments[:n])
	w.segments = slices.Clone(w.segments[n:])
	w.mu.Unlock()
	var whole []uint64
	for _, s := range old {
		size, err := s.f.Size()
		if err == nil && size == w.o.withReserve() {
			whole = append(whole, s.number)
		}
		if err := s.release(); err != nil {
			w.o.Logger.Warn("closing a segment of the Raft log", "segment", s.path, "error", err)
		}
		if s.refs.Load() > 0 { // it is still read
			whole = slices.DeleteFunc(whole, func(n uint64) bool { return n == s.number })
		}
	}
	w.collect(whole)
}

// sparePath is where the file of an earlier segment waits for its next use. Open deletes it, like all that has no name yet.
func (w *WAL) sparePath() string { return filepath.Join(w.o.Dir, spareName) }

// collect deletes what can be deleted; the rest the next time, or at Open. One of the reusable segments is kept as a file for
// a later one.
func (w *WAL) collect(reusable []uint64) {
	w.garbage = slices.DeleteFunc(w.garbage, func(number uint64) bool {
		path := segmentPath(w.o.Dir, number)
		there, err := w.o.fs.exists(path)
		switch {
		case err != nil || !there:
		case !w.spare && slices.Contains(reusable, number):
			err = w.o.fs.rename(path, w.sparePath())
			w.spare = err == nil
		default:
			err = w.o.fs.remove(path)
		}
		if err != nil {
			w.o.Logger.Warn("deleting a segment of the Raft log", "segment", path, "error", err)
		}
		return err == nil
	})
}

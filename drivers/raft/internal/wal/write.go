package wal

import (
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"
	"slices"
	"sync"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"

	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/internal/base/disk"
)

// maxPending limits the unsynced bytes. They stay in memory, because they must be written again if an fsync fails.
const maxPending = 1 << 20

// write writes one frame, and returns the locations of its entries. The returned slice is valid until the next write. If the frame
// would make the current segment larger than "room" bytes, a new segment is started. After an error the log is either unchanged or
// marked as broken.
func (w *WAL) write(b *batch, sync bool, room int64) ([]meta, error) {
	size := b.size()
	if size > maxRecords {
		return nil, fmt.Errorf("%d bytes are too many for one write to the Raft log; the limit is %d", size, uint64(maxRecords))
	}
	isFull := w.end+frameSize(size) > room
	// While another program copies the log, frames must not go into preallocated space. The program could read a range before it is
	// filled, and then read later frames. Open would refuse that copy, because it has a hole. So a new segment begins that only grows.
	if w.fresh || isFull || !w.growing && w.o.Held() {
		if err := w.syncPending(); err != nil {
			return nil, err
		}
		im, err := newImage(w.current.number+1, w.seq, w.state.head(), b)
		if err != nil {
			return nil, err
		}
		return im.metas, w.rotate(im, w.nextBytes(frameSize(size)))
	}
	return w.append(b, sync)
}

// append writes a frame to the current segment.
func (w *WAL) append(b *batch, sync bool) ([]meta, error) {
	if sync {
		if err := w.inPlace(); err != nil {
			return nil, err
		}
	}
	start := len(w.pending)
	// Make room for the whole frame, so that its padding does not copy it again.
	if need := int(frameSize(b.size())) + blockBytes; cap(w.pending)-start < need {
		w.pending = slices.Grow(append(largeBuffer(need), w.pending...), need)
	}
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
	began := time.Now()
	if err := w.writeFrame(buf[start:]); err != nil {
		return nil, w.rollback(fmt.Errorf("write to the Raft log: %w", err))
	}
	mustSync := sync || len(buf) > maxPending
	if mustSync {
		if err := w.datasync(began); err != nil {
			return nil, w.rollback(fmt.Errorf("sync the Raft log: %w", err))
		}
	}
	w.end += int64(len(buf) - start)
	w.sectors.advance(buf[start:])
	w.seq++
	w.unproven++
	if mustSync {
		w.markSynced()
	}
	return metas, nil
}

// writeFrame writes a frame at the end of the current segment.
func (w *WAL) writeFrame(frame []byte) error {
	write, data, offset := w.current.f.WriteAt, frame, w.end
	// Fill up the last sector with zeros only in a preallocated file. If the file is growing instead, another program may be copying
	// it. That program could read the zeros before the next frame replaces them, and its copy would then have a hole.
	// A very large frame is not worth that copy.
	if !w.growing && len(frame) <= maxPending {
		data, offset = w.sectors.around(frame, w.end, w.allocated())
		// Write a large frame through the page cache. Raft reads the frame's entries back at once, and they might not fit into the
		// WAL's own cache. After a direct write, Raft would have to read them from the disk.
		if int64(len(frame)) <= w.o.CacheBytes/4 && w.o.Direct() {
			write = w.current.f.WriteSectors
		}
	}
	_, err := write(data, offset)
	return err
}

// pad extends a frame to the end of its disk block, so that the next frame does not have to write this block again. It pads only if
// the rest of the block is smaller than this frame. The padding is a copy of the identity record, followed by zeros. Every Keelson
// version ignores those zeros.
func (w *WAL) pad(buf []byte, start int) []byte {
	size := frameSize(uint64(len(buf) - start - frameHeader))
	end := w.end + size
	room := int(-end & (blockBytes - 1))
	if int64(room) >= size || end+int64(room) > w.allocated() {
		return buf
	}
	room += int(size) - (len(buf) - start) // the bytes that would align the frame are also free for padding
	id := numbered{recIdentity, [3]uint64{w.state.id.Cluster, w.state.id.Member, w.state.id.Origin}}
	length := room - 3
	body := id.append(make([]byte, 0, blockBytes))
	if length < len(body) {
		return buf
	}
	buf = append(buf, id.kind, byte(length)|0x80, byte(length>>7))
	return append(buf, body[:length]...)
}

// datasync syncs the current segment, and reports the time since "began" to Options.Synced. A caller that has just written a frame
// passes the start time of that write. With direct I/O, a disk without a write cache does all its work during the write, so the sync
// alone would look fast.
func (w *WAL) datasync(began time.Time) error {
	err := w.current.f.Datasync()
	w.o.Synced(time.Since(began))
	return err
}

// markSynced records that all written frames are on disk.
func (w *WAL) markSynced() {
	w.current.syncedTo(w.end)
	w.synced, w.unproven, w.pending = w.end, 0, w.pending[:0]
	if cap(w.pending) > maxPending {
		largeBuffers.Put(new(w.pending))
		w.pending = nil
	}
}

// largeBuffers has the buffers above maxPending. A series of large writes reuses them, and an idle server loses them.
var largeBuffers sync.Pool

// largeBuffer returns an empty buffer for a frame above maxPending, or nil.
func largeBuffer(size int) []byte {
	if size <= maxPending {
		return nil
	}
	if b, ok := largeBuffers.Get().(*[]byte); ok && cap(*b) >= size {
		return *b
	}
	return make([]byte, 0, size)
}

func (w *WAL) syncPending() error {
	if w.unproven == 0 {
		return nil
	}
	if err := w.datasync(time.Now()); err != nil {
		return w.rollback(fmt.Errorf("sync the Raft log: %w", err))
	}
	w.markSynced()
	return nil
}

// rollback undoes a failed write or fsync, and returns the error to report. rollback truncates the segment after the last good frame,
// rewrites the unproven frames, and syncs. If that also fails, the outcome is unknown and the log is broken. A second fsync alone would
// prove nothing, because the kernel marks the pages as clean when the first one fails.
//
// The next frame starts a new segment: this segment has lost its preallocated space, and the truncated bytes might reappear.
func (w *WAL) rollback(cause error) error {
	w.pending = w.pending[:w.end-w.synced]
	// Rewrite the unproven frames (w.pending). Also rewrite the bytes of earlier frames that share a sector with the failed write
	// (w.sectors.carried), because that write may have damaged them. Both slices end at w.end, so the longer slice contains the
	// shorter.
	good := w.pending
	if len(w.sectors.carried) > len(good) {
		good = w.sectors.carried
	}
	if err := rewrite(w.current.f, good, w.end-int64(len(good))); err != nil {
		return w.breakDown(errors.Join(cause, err))
	}
	w.o.Logger.Warn("a write to the Raft log failed and was undone", "segment", w.current.path, "offset", w.end, "error", cause)
	w.markSynced()
	w.fresh = true
	return classify(cause)
}

// rewrite durably replaces everything from off to the end of the file with b.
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

// rotate creates a segment that is closed at the given size, and makes it current.
// The caller must have synced all frames that are still needed.
func (w *WAL) rotate(im image, bytes int64) error {
	if err := w.inPlace(); err != nil {
		return err
	}
	size, reuse := max(withReserve(bytes), im.initialSize), ""
	if w.o.Held() {
		size = im.initialSize
	} else if w.spare && size == w.allocated() {
		w.spare, reuse = false, w.sparePath()
	}
	s, err := im.make(w.o.files, w.o.Dir, size, reuse)
	if err != nil {
		err = fmt.Errorf("make a segment of the Raft log: %w", err)
		if errors.Is(err, errUndoFailed) {
			return w.breakDown(err)
		}
		return classify(err)
	}
	w.noteNext()
	if w.begun = time.Now(); bytes != w.SegmentBytes() {
		w.grown.Store(bytes)
		w.dropSpare() // it is too small now
	}
	w.mu.Lock()
	w.segments = append(w.segments, s)
	w.mu.Unlock()
	w.current, w.fresh, w.growing = s, false, size == im.initialSize
	w.seq += im.frames
	w.end, w.sectors = im.initialSize, sectors{}
	w.sectors.advance(im.bytes)
	w.markSynced()
	return nil
}

// inPlace returns an error if the log's files were deleted or moved. In that case their path may now hold a restored backup, which
// the log must not change. And the next start would not find what the log acknowledges.
func (w *WAL) inPlace() error {
	if !w.current.f.IsAt(w.current.path) {
		return fmt.Errorf("%s was deleted, moved or replaced while the server runs", w.current.path)
	}
	if w.o.Continues != "" && errors.Is(unix.Access(w.o.Continues, unix.F_OK), fs.ErrNotExist) {
		return fmt.Errorf("%s was deleted or moved while the server runs", w.o.Continues)
	}
	return nil
}

// dropBefore deletes the segments before the given one. A cut point record that marks them as unneeded must already be on disk.
// Otherwise Open would miss them after a crash, and refuse the log.
func (w *WAL) dropBefore(number uint64) {
	w.mu.Lock()
	n := 0
	for ; w.segments[n].number < number; n++ {
		w.garbage = append(w.garbage, w.segments[n].number)
	}
	old := slices.Clone(w.segments[:n])
	w.segments = slices.Clone(w.segments[n:])
	w.mu.Unlock()
	var reusable []uint64
	for _, s := range old {
		size, err := s.f.Size()
		whole := err == nil && size == w.allocated()
		if err := s.release(); err != nil {
			w.o.Logger.Warn("closing a segment of the Raft log", "segment", s.path, "error", err)
		}
		hasReader := s.refs.Load() > 0 // a reader would find new frames in place of its entries
		isRetired := s.number <= w.retired
		if whole && !hasReader && !isRetired {
			reusable = append(reusable, s.number)
		}
	}
	w.collect(reusable)
}

// sparePath returns the path of the file that is kept for reuse. Open deletes this file with the other temporary files.
func (w *WAL) sparePath() string { return filepath.Join(w.o.Dir, spareName) }

// DropSpare deletes the file that is kept for reuse, to make room on a full disk.
func (w *WAL) DropSpare() {
	w.writing.Lock()
	defer w.writing.Unlock()
	if w.usable() == nil {
		w.dropSpare()
	}
}

func (w *WAL) dropSpare() {
	if w.spare {
		w.spare = false
		_ = disk.RemoveFile(w.sparePath()) // if it remains, Open deletes it
	}
}

// collect deletes the unneeded segments, but keeps one file for reuse. A failed deletion is retried by the next call, or by Open.
func (w *WAL) collect(reusable []uint64) {
	w.garbage = slices.DeleteFunc(w.garbage, func(number uint64) bool {
		path := segmentPath(w.o.Dir, number)
		there, err := datadir.Exists(path)
		switch {
		case err != nil || !there:
		case !w.spare && slices.Contains(reusable, number):
			err = disk.RenameFile(path, w.sparePath())
			w.spare = err == nil
		default:
			err = disk.RemoveFile(path)
		}
		if err != nil {
			w.o.Logger.Warn("deleting a segment of the Raft log", "segment", path, "error", err)
		}
		return err == nil
	})
}

// A frame is written as whole sectors, so that the write can bypass the page cache (direct I/O). With the page cache, each sync would
// be slower, and would send a whole block to the disk, even for a small frame.
//
//	     on disk already      the frame        zeros
//	... ----------------+---------------------+-----+
//	         |  carried |                     |     |
//	         +----------+---------------------+-----+
//	         ^ start of a sector                    ^ end of a sector or a block
//
// The write repeats the "carried" bytes, which belong to earlier frames. That is safe: a crash leaves either the old or the new
// sector, and both contain those bytes.

const (
	// sectorBytes is the smallest unit that a disk writes.
	sectorBytes = 512
	// blockBytes is the smallest unit that a file system allocates and caches.
	blockBytes = 4096
)

// sectors builds the writes for consecutive frames of one segment.
type sectors struct {
	buf []byte // the last write; its address is a multiple of sectorBytes, as direct I/O requires
	// carried holds the bytes from the start of the last sector to the end of the last frame.
	carried []byte
}

// advance records that data was appended to the segment.
func (s *sectors) advance(data []byte) {
	rest := (len(s.carried) + len(data)) % sectorBytes
	if rest <= len(data) {
		s.carried, data = s.carried[:0], data[len(data)-rest:]
	}
	s.carried = append(s.carried, data...)
}

// around returns the whole sectors that contain a frame at the given offset, and the offset of the first sector. The last sector is filled
// up with zeros, but only up to the offset "limit", so that the zeros never extend the file. The result is valid until the next call.
func (s *sectors) around(frame []byte, offset, limit int64) (data []byte, start int64) {
	start = offset - int64(len(s.carried))
	frameEnd := offset + int64(len(frame))
	end := roundUp(frameEnd, sectorBytes)
	if frameEnd > roundUp(offset, blockBytes) {
		// The frame ends in a new block. Write that whole block. Otherwise the kernel would first have to read or
		// clear the rest of the block.
		end = roundUp(frameEnd, blockBytes)
	}
	size := int(max(min(end, limit), frameEnd) - start)
	if cap(s.buf) < size {
		s.buf = alignedBuffer(size + size/4)
	}
	data = append(append(s.buf[:0], s.carried...), frame...)
	clear(data[len(data):size])
	return data[:size], start
}

func roundUp(n, unit int64) int64 { return (n + unit - 1) / unit * unit }

// alignedBuffer returns a buffer whose address is a multiple of sectorBytes.
func alignedBuffer(size int) []byte {
	b := make([]byte, size+sectorBytes)
	return b[-uintptr(unsafe.Pointer(unsafe.SliceData(b)))%sectorBytes:]
}

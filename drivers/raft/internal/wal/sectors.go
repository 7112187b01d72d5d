package wal

import "unsafe"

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

package wal

import (
	"bytes"
	"crypto/rand"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"math"
	"math/bits"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/drivers"
)

const (
	fileMagic   = "keelraft"
	fileVersion = 1
	// fileHeader is the length of a segment's header. Its fields and their sizes in bytes are: magic (8), CRC (4), version (4), salt
	// (8), segment number (8), first sequence number (8) and initial size (8).
	fileHeader = 48
	// frameHeader is the length of a frame's header. Its fields and their sizes in bytes are: magic (4), CRC (4), length (4), number
	// of unproven frames (4) and sequence number (8).
	frameHeader = 24
	frameAlign  = 8
	// maxRecords limits the bytes of records in one frame.
	maxRecords = math.MaxUint32 - frameAlign
)

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// header is the decoded file header of a segment.
type header struct {
	number      uint64
	first       uint64 // sequence number of its first frame
	initialSize int64  // bytes that were synced before the segment file got its final name
	seal        seal
}

func (h header) append(buf []byte) []byte {
	at := len(buf)
	buf = append(buf, fileMagic...)
	buf = binary.LittleEndian.AppendUint32(buf, 0)
	buf = binary.LittleEndian.AppendUint32(buf, fileVersion)
	buf = binary.LittleEndian.AppendUint64(buf, h.seal.salt)
	buf = binary.LittleEndian.AppendUint64(buf, h.number)
	buf = binary.LittleEndian.AppendUint64(buf, h.first)
	buf = binary.LittleEndian.AppendUint64(buf, uint64(h.initialSize))
	binary.LittleEndian.PutUint32(buf[at+8:], crc32.Checksum(buf[at+12:], castagnoli))
	return buf
}

// decodeHeader decodes the header of a segment. It checks the CRC before the version. That works because the CRC has the same offset
// in every format version.
func decodeHeader(path string, b []byte) (header, error) {
	if len(b) < fileHeader {
		return header{}, corrupt(path, 0, "the segment has no header")
	}
	b = b[:fileHeader]
	if string(b[:8]) != fileMagic || binary.LittleEndian.Uint32(b[8:]) != crc32.Checksum(b[12:], castagnoli) {
		return header{}, corrupt(path, 0, "the segment's header is not valid")
	}
	if v := binary.LittleEndian.Uint32(b[12:]); v != fileVersion {
		return header{}, fmt.Errorf("%w: %s has version %d, this server knows %d", drivers.ErrNewer, path, v, fileVersion)
	}
	return header{
		seal:        newSeal(binary.LittleEndian.Uint64(b[16:])),
		number:      binary.LittleEndian.Uint64(b[24:]),
		first:       binary.LittleEndian.Uint64(b[32:]),
		initialSize: int64(binary.LittleEndian.Uint64(b[40:])),
	}, nil
}

// seal ties frames to one segment. The segment's random salt determines the magic number and the CRC of each frame.
type seal struct {
	salt  uint64
	magic uint32
	seed  uint32 // initial value of the CRC
}

func newSeal(salt uint64) seal {
	b := binary.LittleEndian.AppendUint64(nil, salt)
	return seal{salt: salt, magic: (uint32(salt) ^ uint32(salt>>32)) | 1, seed: crc32.Checksum(b, castagnoli)}
}

func randomSeal() seal {
	var b [8]byte
	_, _ = rand.Read(b[:]) // never fails
	return newSeal(binary.LittleEndian.Uint64(b[:]))
}

// frame is a valid frame of a segment.
type frame struct {
	off, end int64
	seq      uint64
	unproven uint32
	records  []byte
}

// proves returns the last sequence number that was known to be on disk when f was written.
func (f frame) proves() uint64 { return f.seq - 1 - min(uint64(f.unproven), f.seq-1) }

func frameSize(records uint64) int64 {
	return frameHeader + int64((records+frameAlign-1)/frameAlign*frameAlign)
}

// open reserves space for a frame header in buf. The caller appends the records, and then calls seal.close to fill in the header.
func (s seal) open(buf []byte) []byte { return append(buf, make([]byte, frameHeader)...) }

func (s seal) close(buf []byte, at int, seq uint64, unproven uint32) []byte {
	n := len(buf) - at - frameHeader
	for (len(buf)-at)%frameAlign != 0 {
		buf = append(buf, 0)
	}
	h := buf[at:]
	binary.LittleEndian.PutUint32(h, s.magic)
	binary.LittleEndian.PutUint32(h[8:], uint32(n))
	binary.LittleEndian.PutUint32(h[12:], unproven)
	binary.LittleEndian.PutUint64(h[16:], seq)
	binary.LittleEndian.PutUint32(h[4:], crc32.Update(s.seed, castagnoli, h[8:]))
	return buf
}

// decode returns the frame at off, or false if there is no valid frame.
func (s seal) decode(segment []byte, off int64) (frame, bool) {
	b := segment[min(off, int64(len(segment))):]
	if len(b) < frameHeader || binary.LittleEndian.Uint32(b) != s.magic {
		return frame{}, false
	}
	n := binary.LittleEndian.Uint32(b[8:])
	size := frameSize(uint64(n))
	if size > int64(len(b)) || binary.LittleEndian.Uint32(b[4:]) != crc32.Update(s.seed, castagnoli, b[8:size]) {
		return frame{}, false
	}
	return frame{
		off: off, end: off + size,
		unproven: binary.LittleEndian.Uint32(b[12:]),
		seq:      binary.LittleEndian.Uint64(b[16:]),
		records:  b[frameHeader : frameHeader+int64(n)],
	}, true
}

// scan returns a segment's frames, up to but excluding the sequence number "until". It stops at an invalid or out-of-sequence frame.
func (h header) scan(segment []byte, until uint64) []frame {
	var frames []frame
	for off, seq := int64(fileHeader), h.first; seq < until; seq++ {
		f, ok := h.seal.decode(segment, off)
		if !ok || f.seq != seq {
			break
		}
		frames = append(frames, f)
		off = f.end
	}
	return frames
}

// proof looks for evidence that the frame with sequence number seq was synced. It searches the segment from the given offset, and
// returns the first frame that records such a sync.
func (h header) proof(segment []byte, off int64, seq uint64) (frame, bool) {
	magic := binary.LittleEndian.AppendUint32(nil, h.seal.magic)
	for ; off+frameHeader <= int64(len(segment)); off += frameAlign {
		at := bytes.Index(segment[off:], magic) // most of a segment is often unused
		if at < 0 {
			break
		}
		off += int64(at - at%frameAlign)
		if f, ok := h.seal.decode(segment, off); ok && f.proves() >= seq {
			return f, true
		}
	}
	return frame{}, false
}

func corrupt(path string, off int64, what string) error {
	return fmt.Errorf("%w: %s, offset %d: %s", drivers.ErrCorrupt, path, off, what)
}

// The kinds of records. A record is its kind, the length of its body as a uvarint, and the body.
const (
	recEntry     = 1
	recHardState = 2
	recSnapshot  = 3
	recCutPoint  = 4
	recIdentity  = 5
)

// cutPoint records where the log begins: the last compacted entry, and the first segment that is still needed.
type cutPoint struct {
	index, term uint64
	segment     uint64
}

// batch is the content of one frame. Nil fields are omitted.
type batch struct {
	id       *Identity
	hard     *raftpb.HardState
	snap     *raftpb.Snapshot
	cutPoint *cutPoint
	entries  []*raftpb.Entry
}

// size returns the encoded length of the records.
func (b *batch) size() uint64 {
	var n uint64
	for _, m := range b.numbers() {
		n += recordSize(len(m.append(nil)))
	}
	if b.hard != nil {
		n += recordSize(proto.Size(b.hard))
	}
	if b.snap != nil {
		n += recordSize(proto.Size(b.snap))
	}
	for _, e := range b.entries {
		n += recordSize(proto.Size(e))
	}
	return n
}

// numbered is a record whose body holds only integers.
type numbered struct {
	kind   byte
	values [3]uint64
}

func (b *batch) numbers() []numbered {
	var out []numbered
	if b.id != nil {
		out = append(out, numbered{recIdentity, [3]uint64{b.id.Cluster, b.id.Member, b.id.Origin}})
	}
	if b.cutPoint != nil {
		out = append(out, numbered{recCutPoint, [3]uint64{b.cutPoint.index, b.cutPoint.term, b.cutPoint.segment}})
	}
	return out
}

func (m numbered) append(buf []byte) []byte {
	for _, v := range m.values {
		buf = binary.AppendUvarint(buf, v)
	}
	return buf
}

func uvarintSize(v uint64) int   { return (bits.Len64(v|1) + 6) / 7 }
func recordSize(body int) uint64 { return 1 + uint64(uvarintSize(uint64(body))+body) }

// append encodes the records into buf, and adds each entry's location to metas. The last two arguments are the segment's number, and
// the offset of buf in that segment.
func (b *batch) append(buf []byte, metas []meta, number uint64, base int64) ([]byte, []meta, error) {
	for _, m := range b.numbers() {
		body := m.append(nil)
		buf = append(binary.AppendUvarint(append(buf, m.kind), uint64(len(body))), body...)
	}
	var err error
	if b.hard != nil {
		if buf, err = appendMessage(buf, recHardState, b.hard); err != nil {
			return buf, metas, err
		}
	}
	if b.snap != nil {
		if buf, err = appendMessage(buf, recSnapshot, b.snap); err != nil {
			return buf, metas, err
		}
	}
	for _, e := range b.entries {
		if buf, err = appendMessage(buf, recEntry, e); err != nil {
			return buf, metas, err
		}
		size := proto.Size(e)
		body := buf[len(buf)-size:]
		metas = append(metas, newMeta(e, number, base+int64(len(buf)-size), body))
	}
	return buf, metas, nil
}

func appendMessage(buf []byte, kind byte, m proto.Message) ([]byte, error) {
	size := proto.Size(m)
	buf = binary.AppendUvarint(append(buf, kind), uint64(size))
	at := len(buf)
	buf, err := proto.MarshalOptions{}.MarshalAppend(buf, m)
	if err != nil {
		return buf, fmt.Errorf("marshal a record: %w", err)
	}
	if len(buf)-at != size {
		return buf, errors.New("a record changed while it was marshalled")
	}
	return buf, nil
}

// errRecord means that a frame has a valid CRC but a malformed record.
var errRecord = errors.New("a record has impossible values")

// eachRecord calls the callback with each record's kind, the offset of its body, and the body.
func eachRecord(records []byte, do func(kind byte, at int, body []byte) error) error {
	for at := 0; at < len(records); {
		kind := records[at]
		size, n := binary.Uvarint(records[at+1:])
		at += 1 + n
		if n <= 0 || size > uint64(len(records)-at) {
			return errRecord
		}
		if err := do(kind, at, records[at:at+int(size)]); err != nil {
			return err
		}
		at += int(size)
	}
	return nil
}

func decodeNumbers(body []byte) ([3]uint64, error) {
	var out [3]uint64
	for i := range out {
		v, n := binary.Uvarint(body)
		if n <= 0 {
			return out, errRecord
		}
		out[i], body = v, body[n:]
	}
	return out, nil
}

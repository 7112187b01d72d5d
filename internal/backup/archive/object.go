package archive

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"math"
	"math/rand/v2"
	"slices"

	"filippo.io/age"
	"github.com/cespare/xxhash/v2"
	"github.com/klauspost/compress/zstd"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// An object is a header, its own name, a table of pieces, a checksum of all that, the pieces' meta blocks, and their value blocks.
// So a reader gets all metas with one read, and each value block with another.

// ObjectBytes is the size at which an object is full. It may be larger by one piece. A writer has each object in memory twice.
const ObjectBytes = 8 << 20

// wholeRead is a size above that of the usual objects. Earlier versions have filled them to 16 MiB.
const wholeRead = 32 << 20

const (
	// maxBlockBytes limits a block, stored or decoded. A piece ends only between batches, and a request may have 2 GiB.
	// On 32 bits a block must also fit into a slice.
	maxBlockBytes = min(3<<30, math.MaxInt-slack)
	// maxPieces limits the pieces of one object.
	maxPieces = 1 << 16
	// tableRead covers the table of the largest object that a server merges.
	tableRead = 256 << 10
	version   = 1
)

var magic = [8]byte([]byte("KEELSONB"))

type header struct {
	Magic           [8]byte
	Version         uint16
	NameLen, Pieces uint32
}

// block describes a stored block.
type block struct {
	Size, Decoded int64
	Sum           uint64 // XXH64 of the stored bytes
}

// row describes a piece in the table. In a base, the positions count the base's entries.
type row struct {
	Range
	Encrypted     bool
	Metas, Values block
}

func (r *row) entries() int64 { return r.To.Position - r.From.Position }

// Piece is a stretch of the log as it is stored.
type Piece struct {
	row
	metas, values []byte
}

// Size returns the number of bytes that the piece adds to an object.
func (p *Piece) Size() int64 { return p.Metas.Size + p.Values.Size + int64(rowBytes) }

var headerBytes, rowBytes = binary.Size(header{}), binary.Size(row{})

// Encode returns the content of an object with these pieces. It sets o.Size.
func Encode(o *Object, pieces []*Piece) []byte {
	name, size := o.Name(), int64(0)
	for _, p := range pieces {
		size += p.Size()
	}
	data := make([]byte, 0, int64(headerBytes+len(name)+8)+size)
	data, _ = binary.Append(data, binary.BigEndian, header{magic, version, uint32(len(name)), uint32(len(pieces))})
	data = append(data, name...)
	for _, p := range pieces {
		data, _ = binary.Append(data, binary.BigEndian, &p.row)
	}
	data = binary.BigEndian.AppendUint64(data, xxhash.Sum64(data))
	for _, p := range pieces {
		data = append(data, p.metas...)
	}
	for _, p := range pieces {
		data = append(data, p.values...)
	}
	o.Size = int64(len(data))
	return data
}

// NewLog describes a log object that holds consecutive pieces.
func NewLog(store StoreID, timeline TimelineID, merges int64, pieces []*Piece) *Object {
	o := &Object{Store: store, Timeline: timeline, Kind: KindLog, Range: pieces[0].Range, Number: merges, Tag: rand.Uint32()}
	for _, p := range pieces[1:] {
		o.join(p.Range)
	}
	return o
}

// table is the checked table of an object.
type table struct {
	object *Object
	rows   []located
	// start holds the first bytes of the object, as far as they were read.
	start []byte
}

// located is a row with the offsets of its blocks.
type located struct {
	row
	metasAt, valuesAt int64
}

// readTable reads an object's table. It asks for at least the given number of bytes.
func readTable(ctx context.Context, place destination.Target, o *Object, atLeast int64) (*table, error) {
	t := &table{object: o}
	if o.Size < int64(headerBytes) {
		return nil, bad(o, "it is cut after %d bytes", o.Size)
	}
	if err := t.extend(ctx, place, min(atLeast, o.Size)); err != nil {
		return nil, err
	}
	var h header
	_, _ = binary.Decode(t.start, binary.BigEndian, &h)
	if h.Magic != magic || h.Version != version || h.NameLen > 1024 || h.Pieces > maxPieces {
		return nil, bad(o, "it does not start as an object of a backup")
	}
	rowsAt := headerBytes + int(h.NameLen)
	sumAt := rowsAt + int(h.Pieces)*rowBytes
	if err := t.extend(ctx, place, int64(sumAt+8)); err != nil {
		return nil, err
	}
	if binary.BigEndian.Uint64(t.start[sumAt:]) != xxhash.Sum64(t.start[:sumAt]) {
		return nil, bad(o, "its table was altered")
	}
	if name := t.start[headerBytes:rowsAt]; string(name) != o.Name() {
		return nil, bad(o, "it was written as %q", name)
	}
	rows := make([]row, h.Pieces)
	if err := binary.Read(bytes.NewReader(t.start[rowsAt:sumAt]), binary.BigEndian, rows); err != nil {
		return nil, bad(o, "its table: %w", err)
	}
	return t, t.locate(rows, int64(sumAt+8))
}

// locate checks the rows, and fills in t.rows. The first block is at the given offset.
func (t *table) locate(rows []row, at int64) error {
	o := t.object
	t.rows = make([]located, len(rows))
	for i, r := range rows {
		if !r.Metas.valid() || !r.Values.valid() || r.From.Position < 0 || r.To.Position <= r.From.Position || r.entries() > r.Metas.Decoded ||
			i > 0 && r.From != rows[i-1].To {
			return bad(o, "piece %d of its table is malformed", i)
		}
		t.rows[i] = located{row: r, metasAt: at}
		at += r.Metas.Size
	}
	for i, r := range rows {
		t.rows[i].valuesAt = at
		at += r.Values.Size
	}
	switch {
	case at != o.Size:
		return bad(o, "it has %d bytes, but was written with %d", o.Size, at)
	case o.Kind == KindLog && (len(rows) == 0 || rows[0].From != o.From || rows[len(rows)-1].To != o.To):
		return bad(o, "its table does not match its name")
	}
	return nil
}

func (b block) valid() bool {
	return b.Size >= 0 && b.Size <= maxBlockBytes && b.Decoded >= 0 && b.Decoded <= maxBlockBytes
}

// extend makes t.start hold at least n bytes.
func (t *table) extend(ctx context.Context, place destination.Target, n int64) error {
	have := int64(len(t.start))
	if n <= have {
		return nil
	}
	more, err := readRange(ctx, place, t.object, have, n-have)
	if have == 0 {
		t.start = more
	} else {
		t.start = append(t.start, more...)
	}
	return err
}

// block returns a checked block that lies within t.start.
func (t *table) block(b block, at int64) ([]byte, error) {
	return checked(t.object, b, at, t.start[at:at+b.Size])
}

func checked(o *Object, b block, at int64, stored []byte) ([]byte, error) {
	if xxhash.Sum64(stored) != b.Sum {
		return nil, bad(o, "the block at byte %d was altered", at)
	}
	return stored, nil
}

// readRange reads exactly length bytes.
func readRange(ctx context.Context, place destination.Target, o *Object, offset, length int64) ([]byte, error) {
	if length == 0 {
		return nil, nil
	}
	if offset+length > o.Size {
		return nil, bad(o, "it is cut after %d bytes", o.Size)
	}
	data, err := place.ReadObject(ctx, o.Name(), offset, length)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return nil, &BadObjectError{Name: o.Name(), Err: fs.ErrNotExist}
	case err != nil:
		return nil, fmt.Errorf("read the backup: %w", err)
	case int64(len(data)) != length:
		return nil, bad(o, "it is cut after %d bytes", offset+int64(len(data)))
	}
	return data, nil
}

// ReadPieces reads a whole object, and checks it as far as that is possible without a key.
func ReadPieces(ctx context.Context, place destination.Target, o *Object) ([]*Piece, error) {
	t, err := readTable(ctx, place, o, wholeRead)
	if err == nil {
		err = t.extend(ctx, place, o.Size)
	}
	if err != nil {
		return nil, err
	}
	pieces := make([]*Piece, len(t.rows))
	for i, r := range t.rows {
		p := &Piece{row: r.row}
		if p.metas, err = t.block(r.Metas, r.metasAt); err != nil {
			return nil, err
		}
		if p.values, err = t.block(r.Values, r.valuesAt); err != nil {
			return nil, err
		}
		pieces[i] = p
	}
	return pieces, nil
}

// PieceBytes is the size of the entries at which a piece is full. Larger pieces compress better, and make a single value dearer to read.
// Writers and readers have several pieces in memory at once.
const PieceBytes = 2 << 20

// For each entry, a decoded meta block has the kind, the length of the meta, the meta, the length of the value, and a time. The time is
// 0 within a batch. At the end of a batch it is 1 plus the zigzag-encoded difference from the previous batch's time. A decoded value
// block is the values, one after another.

// Packer collects entries, and makes pieces of them. It is not safe for concurrent use.
type Packer struct {
	recipients    []age.Recipient
	encoder       *zstd.Encoder
	span          Range
	metas, values []byte
	compressed    []byte // the buffer of seal
	checked       []byte // the buffer of check
	written       int64  // the time of the last batch in the piece
}

// NewPacker returns a Packer that encrypts for the recipients, if there are any.
func NewPacker(recipients []age.Recipient) *Packer {
	// The options are valid, so there is no error.
	encoder, _ := zstd.NewWriter(nil, zstd.WithEncoderLevel(zstd.SpeedFastest), zstd.WithEncoderConcurrency(1), zstd.WithWindowSize(PieceBytes),
		zstd.WithLowerEncoderMem(true))
	return &Packer{recipients: recipients, encoder: encoder}
}

// KeysOf returns a checksum of a set of recipients. It is 0 for none.
func KeysOf(recipients []age.Recipient) (sum uint32) {
	for _, r := range recipients {
		sum += uint32(xxhash.Sum64String(fmt.Sprint(r))) // age's own recipients print as their public keys
	}
	return sum
}

// Begin drops the collected entries. The next batch follows this end of the log, where the store had this revision.
func (p *Packer) Begin(end drivers.End, rev int64) {
	p.span = Range{From: end, To: end, FromRev: rev, ToRev: rev}
	p.metas, p.values, p.written = p.metas[:0], p.values[:0], 0
}

// Add adds the next batch. It leaves out what only this cluster may use: its members, its identity and its token key.
func (p *Packer) Add(b *drivers.Batch) error {
	written := max(b.Time.UnixMilli(), 1)
	if p.Empty() {
		p.span.Earliest = written
	}
	for i, e := range b.Entries {
		if err := portable(&e); err != nil {
			return err
		}
		p.metas = append(binary.AppendUvarint(append(p.metas, e.Kind), uint64(len(e.Meta))), e.Meta...)
		p.metas = binary.AppendUvarint(p.metas, uint64(len(e.Value)))
		p.values = append(p.values, e.Value...)
		var closing uint64
		if i == len(b.Entries)-1 {
			d := written - p.written
			closing = uint64(d<<1^d>>63) + 1
		}
		p.metas = binary.AppendUvarint(p.metas, closing)
	}
	rev, err := lastRevision(b.Entries)
	p.written = written
	end := drivers.End{Position: p.span.To.Position + int64(len(b.Entries)), Batch: b.ID}
	p.span.join(Range{To: end, ToRev: max(rev, p.span.ToRev), Earliest: written, Latest: written})
	return err
}

// idle is an entry that changes nothing.
var idle = drivers.Entry{Kind: mvcc.KindBarrier, Meta: []byte{0}}

func portable(e *drivers.Entry) error {
	switch e.Kind {
	case mvcc.KindMember, mvcc.KindJoined, mvcc.KindBarrier:
		if !mvcc.HoldsLineage(e) && !mvcc.HoldsOwner(e) {
			*e = idle
		}
	case mvcc.KindStandby:
		e.Kind = mvcc.KindBarrier // an older release may continue the timeline, and must be able to restore it
	case mvcc.KindAuth:
		r, err := mvcc.Decode(e)
		if err != nil {
			return err
		}
		e.Meta = bytes.TrimSuffix(e.Meta, r.Auth.Key)
	}
	return nil
}

// revisionOf returns the revision that an entry made, or 0.
func revisionOf(e *drivers.Entry) (int64, error) {
	r, err := mvcc.Decode(e)
	if len(r.Changes) > 0 {
		return r.Changes[0].Main, err
	}
	return r.Marker, err
}

// lastRevision returns the highest revision that the entries made, or 0.
func lastRevision(entries []drivers.Entry) (rev int64, err error) {
	for i := len(entries) - 1; i >= 0 && rev == 0 && err == nil; i-- {
		rev, err = revisionOf(&entries[i])
	}
	return rev, err
}

// Empty reports whether there are no entries to pack.
func (p *Packer) Empty() bool { return len(p.metas) == 0 }

// Bytes returns the size of the collected entries.
func (p *Packer) Bytes() int { return len(p.metas) + len(p.values) }

// Pack makes a piece of the collected entries, and begins the next one. The argument is a time at which the log ended with these
// entries, in Unix milliseconds, or 0.
func (p *Packer) Pack(seen int64) (*Piece, error) {
	piece := &Piece{row: row{Range: p.span, Encrypted: len(p.recipients) > 0}}
	piece.Latest = max(piece.Latest, seen)
	var err error
	if piece.metas, piece.Metas, err = p.seal(p.metas); err != nil {
		return nil, err
	}
	if piece.values, piece.Values, err = p.seal(p.values); err != nil {
		return nil, err
	}
	p.Begin(p.span.To, p.span.ToRev)
	return piece, nil
}

// seal compresses and encrypts a block. An empty block stays empty.
func (p *Packer) seal(plain []byte) (stored []byte, b block, err error) {
	if len(plain) > maxBlockBytes {
		return nil, b, fmt.Errorf("a batch of %d bytes is too large for a backup", len(plain))
	}
	if len(plain) > 0 {
		// The encoder grows its output step by step, which would allocate five times the block.
		p.compressed = p.encoder.EncodeAll(plain, p.compressed[:0])
		stored = bytes.Clone(p.compressed)
		if err := p.check(stored, plain); err != nil {
			return nil, b, err
		}
	}
	if len(plain) > 0 && len(p.recipients) > 0 {
		sealed := bytes.NewBuffer(make([]byte, 0, len(stored)+len(stored)>>10+512))
		w, err := age.Encrypt(sealed, p.recipients...)
		if err != nil {
			return nil, b, fmt.Errorf("encrypt: %w", err)
		}
		_, err = w.Write(stored)
		if err = errors.Join(err, w.Close()); err != nil {
			return nil, b, fmt.Errorf("encrypt: %w", err)
		}
		stored = sealed.Bytes()
	}
	return stored, block{int64(len(stored)), int64(len(plain)), xxhash.Sum64(stored)}, nil
}

// check decodes a new block. A fault of the encoder or of the memory would otherwise get a good checksum, and show only in a restore.
func (p *Packer) check(compressed, plain []byte) (err error) {
	p.checked, err = decoder.DecodeAll(compressed, slices.Grow(p.checked[:0], len(plain)+slack))
	if err != nil || !bytes.Equal(p.checked, plain) {
		return errors.Join(errors.New("a compressed block does not decode to its entries"), err)
	}
	return nil
}

// decrypt returns the compressed form of a checked block. Without encryption that is the argument itself.
func decrypt(o *Object, r *row, stored []byte, identities []age.Identity) ([]byte, error) {
	switch {
	case !r.Encrypted || len(stored) == 0:
		return stored, nil
	case len(identities) == 0:
		return nil, ErrNoIdentity
	}
	plain, err := age.Decrypt(bytes.NewReader(stored), identities...)
	if _, wrong := errors.AsType[*age.NoIdentityMatchError](err); wrong {
		return nil, fmt.Errorf("%w (the part up to revision %d)", ErrWrongKey, o.ToRev)
	}
	out := bytes.NewBuffer(make([]byte, 0, len(stored)+bytes.MinRead))
	if err == nil {
		_, err = io.Copy(out, plain)
	}
	if err != nil {
		return nil, bad(o, "decrypt: %w", err)
	}
	return out.Bytes(), nil
}

// decoder has a channel, so it is made at the start. On first use it could become part of one test's synctest bubble. It starts no
// goroutine, and its callers wait only for each other's computation.
//
// The options are valid, so there is no error. Without WithDecodeAllCapLimit, the decoder allocates whatever a frame's header announces.
var decoder, _ = zstd.NewReader(nil, zstd.WithDecoderMaxMemory(maxBlockBytes), zstd.WithDecodeAllCapLimit(true))

// maxRatio is the best compression that zstd's format allows: four bytes for a run of 128 KiB.
const maxRatio = 128 << 10 / 4

// slack lets the decoder copy in whole words.
const slack = 16

// inflate decompresses a block.
func inflate(o *Object, b block, compressed []byte) ([]byte, error) {
	plain, err := decoder.DecodeAll(compressed, make([]byte, 0, min(b.Decoded, maxRatio*int64(len(compressed)))+slack))
	if err != nil {
		return nil, bad(o, "decompress: %w", err)
	}
	if int64(len(plain)) != b.Decoded {
		return nil, bad(o, "a block has %d bytes instead of %d", len(plain), b.Decoded)
	}
	return plain, nil
}

// contents is a decoded meta block.
type contents struct {
	// entries have no positions and no values. Entry.Written is set at the end of each batch.
	entries []drivers.Entry
	// offsets has the start of each entry's value in the value block, and then the end of that block.
	offsets []int64
}

// value returns the value of entry i, given the decoded value block.
func (c *contents) value(values []byte, i int64) []byte {
	return values[c.offsets[i]:c.offsets[i+1]:c.offsets[i+1]]
}

// parseMetas decodes a meta block. The entries share its memory.
func parseMetas(o *Object, r *row, data []byte) (*contents, error) {
	n := min(r.entries(), int64(len(data)))
	c := &contents{entries: make([]drivers.Entry, 0, n), offsets: make([]int64, 1, n+1)}
	ok := true
	next := func(most int64) int64 {
		u, n := binary.Uvarint(data)
		if n <= 0 || u > uint64(most) {
			ok = false
			return 0
		}
		data = data[n:]
		return int64(u)
	}
	var written, offset int64
	for len(data) > 0 && ok {
		e := drivers.Entry{Kind: data[0]}
		data = data[1:]
		size := next(maxBlockBytes)
		if ok = size > 0 && size <= int64(len(data)); !ok {
			break
		}
		e.Meta, data = data[:size:size], data[size:]
		offset += next(r.Values.Decoded - offset)
		if closing := next(1 << 62); closing > 0 {
			written += (closing-1)>>1 ^ -((closing - 1) & 1)
			e.Written = written
		}
		c.entries, c.offsets = append(c.entries, e), append(c.offsets, offset)
	}
	if !ok || int64(len(c.entries)) != r.entries() || offset != r.Values.Decoded || c.entries[len(c.entries)-1].Written == 0 {
		return nil, bad(o, "the entries after position %d are malformed", r.From.Position)
	}
	return c, nil
}

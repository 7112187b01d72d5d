package archive

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io/fs"
	"math"
	"math/rand/v2"

	"github.com/cespare/xxhash/v2"

	"github.com/keelson-io/keelson/backup"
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
func readTable(ctx context.Context, place backup.Target, o *Object, atLeast int64) (*table, error) {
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
func (t *table) extend(ctx context.Context, place backup.Target, n int64) error {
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
func readRange(ctx context.Context, place backup.Target, o *Object, offset, length int64) ([]byte, error) {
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
func ReadPieces(ctx context.Context, place backup.Target, o *Object) ([]*Piece, error) {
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

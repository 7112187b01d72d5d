package sqlite

import (
	"context"
	"database/sql/driver"
	"encoding/binary"
	"fmt"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/internal/integrity"
)

// Row is a row of the log's table.
type Row struct {
	Position int64
	Kind     uint8
	// Closing is set only in the last row of a batch. It holds the batch's encoded metadata and Mark, and is opaque to callers.
	Closing     []byte
	Meta, Value []byte
	// Sums holds the row's checksums, if Checked is set. A row that an older Keelson wrote has none at first.
	Sums    uint64
	Checked bool
	// Damaged is set if the value is known not to be what was written. Value is then nil.
	Damaged bool
}

// Sound reports whether the row's checksums match. The first result covers all but the value. A row without checksums passes.
func (r *Row) Sound() (meta, value bool) { return r.metaIntact(), r.valueIntact() }

// Closes reports whether the row is the last one of the given batch.
func (r *Row) Closes(batch drivers.BatchID) bool {
	c, err := decodeClosing(r.Closing)
	return err == nil && c.id == batch
}

func (r *Row) metaIntact() bool {
	return !r.Checked || integrity.Sums(r.Sums).MetaOK(r.Position, r.Kind, r.Closing, r.Meta)
}

func (r *Row) valueIntact() bool {
	return !r.Damaged && (!r.Checked || integrity.Sums(r.Sums).ValueOK(r.Position, r.Value))
}

// seal gives the row checksums, unless it has some.
func (r *Row) seal() {
	if !r.Checked {
		r.Sums, r.Checked = uint64(integrity.SumsOf(r.Position, r.Kind, r.Closing, r.Meta, r.Value)), true
	}
}

// sumsBytes is the size of the checksums in the column "batch".
const sumsBytes = 8

// appendBatchColumn appends the content of the column "batch".
func (r *Row) appendBatchColumn(to []byte) []byte {
	if r.Checked {
		to = binary.BigEndian.AppendUint64(to, r.Sums)
	}
	return append(to, r.Closing...)
}

// setBatchColumn decodes the column "batch", and reports whether it is valid.
func (r *Row) setBatchColumn(column driver.Value) bool {
	b, ok := column.([]byte)
	return column == nil || ok && r.setBatch(b)
}

// setBatch is like setBatchColumn, for a column that is a blob. Its length tells what it has.
func (r *Row) setBatch(b []byte) bool {
	if n := len(b) - sumsBytes; n == 0 || n == closingSize || n == markedSize {
		r.Sums, r.Checked, b = binary.BigEndian.Uint64(b), true, b[sumsBytes:]
	}
	if len(b) > 0 {
		r.Closing = b
	}
	return r.Checked || len(b) == closingSize || len(b) == markedSize
}

// These are the columns that rowOf decodes, without and with the value.
const (
	selectMeta = "SELECT position, kind, meta, batch FROM log"
	selectRow  = "SELECT position, kind, meta, batch, value FROM log"
)

// rowOf decodes the columns of selectMeta or selectRow, and checks them. ok is false if anything but the value is damaged. Rows above
// the position "unchecked" must have checksums, so that damage cannot pass for a row of an older version.
func rowOf(columns []driver.Value, unchecked int64) (r Row, ok bool) {
	position, ok1 := columns[0].(int64)
	kind, ok2 := columns[1].(int64)
	meta, ok3 := columns[2].([]byte)
	r = Row{Position: position, Kind: uint8(kind), Meta: meta}
	decoded := ok1 && ok2 && ok3 && kind == int64(r.Kind) && r.setBatchColumn(columns[3])
	lacksChecksums := !r.Checked && position > unchecked
	ok = decoded && !lacksChecksums && r.metaIntact()
	if len(columns) > 4 {
		var isBlob bool
		if r.Value, isBlob = columns[4].([]byte); !isBlob || !r.valueIntact() {
			r.Value, r.Damaged = nil, true
		}
	}
	return r, ok
}

func (r *Row) entry() drivers.Entry {
	return drivers.Entry{Position: r.Position, Kind: r.Kind, Meta: r.Meta, Value: r.Value, Damaged: r.Damaged}
}

// Rows passes the raw rows in (after, upTo] to fn, in order. They are the input for a Copy. Like Scan, Rows uses many short transactions,
// and may miss rows that are scrubbed meanwhile. So the caller must read the scrub mark for Copy.Finish only after Rows has returned.
// A row whose value is damaged has Damaged set.
// The slice is valid only until fn returns, but fn may keep the bytes of the rows. If fn fails, Rows returns fn's error.
func (l *Log) Rows(ctx context.Context, after, upTo int64, fn func([]Row) error) error {
	if err := l.usable(ctx); err != nil {
		return fmt.Errorf("rows: %w", err)
	}
	s := slice{log: l, values: true, covered: max(after, 0), upTo: min(upTo, l.state.Load().Position)}
	for s.more() {
		if err := s.next(ctx); err != nil {
			return fmt.Errorf("rows after %d: %w", s.covered, err)
		}
		if len(s.rows) == 0 {
			continue
		}
		if err := fn(s.rows); err != nil {
			return err
		}
	}
	return nil
}

// Mark is opaque data that the caller stores with a batch, in the batch's last row. The zero value means that the batch has no Mark.
// A Mark is unrelated to the scrub mark (Bounds.Scrubbed).
type Mark [24]byte

// Marked is a batch with its mark.
type Marked struct {
	Batch *drivers.Batch
	Mark  Mark
	// sums is set by Seal. It is a pointer, so that Marked stays comparable.
	sums *[]uint64
}

// Seal makes the checksums of the batch, which is to follow the given position. AppendAll does this itself if the caller has not. But
// a batch that waits in memory should be sealed early, so that damage during the wait is noticed too.
func (m *Marked) Seal(after int64) {
	sums := make([]uint64, len(m.Batch.Entries))
	for i := range sums {
		sums[i] = m.row(after, i).Sums
	}
	m.sums = &sums
}

// Rows returns the rows of the batch, which follows the given position. They have checksums, and share their bytes with the batch.
func (m *Marked) Rows(after int64) []Row {
	rows := make([]Row, len(m.Batch.Entries))
	for i := range rows {
		rows[i] = m.row(after, i)
	}
	return rows
}

func (m *Marked) row(after int64, i int) Row {
	e := &m.Batch.Entries[i]
	r := Row{Position: after + int64(i) + 1, Kind: e.Kind, Meta: e.Meta, Value: e.Value}
	if i == len(m.Batch.Entries)-1 {
		r.Closing = encodeClosing(m)
	}
	if m.sums != nil {
		r.Sums, r.Checked = (*m.sums)[i], true
	}
	r.seal()
	return r
}

// closing is the metadata of a batch, stored in its last row.
type closing struct {
	id     drivers.BatchID
	time   time.Time
	server uint64
	mark   Mark
}

// These are the encoded sizes of a batch's metadata, without and with a Mark.
const (
	closingSize = 32
	markedSize  = closingSize + len(Mark{})
)

func encodeClosing(m *Marked) []byte {
	size := closingSize
	if m.Mark != (Mark{}) {
		size = markedSize
	}
	out := make([]byte, size)
	copy(out, m.Batch.ID[:])
	binary.BigEndian.PutUint64(out[16:], uint64(m.Batch.Time.UnixMilli()))
	binary.BigEndian.PutUint64(out[24:], m.Batch.Server)
	copy(out[closingSize:], m.Mark[:]) // copies nothing if there is no Mark
	return out
}

func decodeClosing(b []byte) (closing, error) {
	if len(b) != closingSize && len(b) != markedSize {
		return closing{}, fmt.Errorf("%w: it does not close a batch", drivers.ErrCorrupt)
	}
	return closingOf(b), nil
}

// closingOf decodes a closing whose length is valid.
func closingOf(b []byte) closing {
	c := closing{
		id:     drivers.BatchID(b[:16]),
		time:   time.UnixMilli(int64(binary.BigEndian.Uint64(b[16:]))),
		server: binary.BigEndian.Uint64(b[24:]),
	}
	copy(c.mark[:], b[closingSize:])
	return c
}

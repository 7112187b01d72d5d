package sqlite

import (
	"encoding/binary"
	"fmt"
	"time"

	"github.com/keelson-io/keelson/drivers"
)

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

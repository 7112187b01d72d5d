package sqlite

import (
	"bytes"
	"encoding/binary"
	"errors"
	"slices"

	"github.com/keelson-io/keelson/internal/damage/salvage"
)

// The code below turns cells into rows, and locates flipped bits by the rows' checksums.

// row decodes a cell of the table "log". It does not compare the checksums.
func (p *pageFile) row(cell []byte) (r Row, size int, ok bool) {
	rec, ok := p.record(cell)
	if !ok || len(rec.columns) != 5 || rec.rowid <= 0 {
		return Row{Position: rec.rowid}, rec.size, false
	}
	kind, ok1 := rec.columns[1].(int64)
	meta, ok2 := rec.columns[3].([]byte)
	value, ok3 := rec.columns[4].([]byte)
	r = Row{Position: rec.rowid, Kind: uint8(kind), Meta: meta, Value: value, Damaged: rec.torn}
	return r, rec.size, ok1 && ok2 && ok3 && len(meta) > 0 && r.setBatchColumn(rec.columns[2])
}

// cellHead is the most bytes that a cell has before its closing: its length, its position, the record's header, and the kind.
const cellHead = 32

// repairCell returns the row of a damaged cell, if one flipped bit explains the damage.
func (p *pageFile) repairCell(cell []byte) (Row, bool) {
	r, size, ok := p.row(cell)
	if ok && r.Checked && repairRow(&r) {
		return r, true
	}
	cell = bytes.Clone(cell)
	intact := func() bool {
		r, _, ok = p.row(cell)
		return ok && r.Checked && r.metaIntact() && r.valueIntact()
	}
	if flipUntil(cell[:min(cellHead, len(cell))], intact) {
		return r, true
	}
	// The last four bytes may be the number of the first overflow page.
	repaired := size > 4 && size <= len(cell) && flipUntil(cell[size-4:size], intact)
	return r, repaired
}

// repairRow reports whether it has made r intact, by flipping one bit in its columns.
func repairRow(r *Row) bool {
	r.Closing, r.Meta, r.Value = bytes.Clone(r.Closing), bytes.Clone(r.Meta), bytes.Clone(r.Value)
	sums := binary.BigEndian.AppendUint64(nil, r.Sums)
	intact := func() bool {
		r.Sums = binary.BigEndian.Uint64(sums)
		return r.metaIntact() && r.valueIntact()
	}
	parts := [][]byte{sums, r.Closing, r.Meta}
	if r.metaIntact() {
		parts = [][]byte{sums, r.Value}
	}
	return slices.ContainsFunc(parts, func(b []byte) bool { return len(b) <= salvage.MendBytes && flipUntil(b, intact) })
}

// flipUntil flips each bit of b in turn. It leaves the bit flipped for which intact returns true.
func flipUntil(b []byte, intact func() bool) bool {
	for bit := range 8 * len(b) {
		b[bit/8] ^= 1 << (bit % 8)
		if intact() {
			return true
		}
		b[bit/8] ^= 1 << (bit % 8)
	}
	return false
}

// salvaged describes a row with an intact meta. It keeps none of the row's bytes in use.
func salvaged(r *Row, value func() ([]byte, error)) salvage.Row {
	return salvage.Row{
		Position: r.Position, Kind: r.Kind, Closing: bytes.Clone(r.Closing), Meta: bytes.Clone(r.Meta),
		Sums: r.Sums, Checked: r.Checked, BadValue: !r.valueIntact(), Value: value,
	}
}

// valueAt returns a function that reads the value of a cell again. rest is the distance of the cell from the end of its page.
func (p *pageFile) valueAt(read func(uint32) []byte, page uint32, rest int) func() ([]byte, error) {
	return func() ([]byte, error) {
		r, _, ok := p.row(read(page)[int(p.size)-rest:])
		if !ok {
			return nil, errors.New("a row that could be read before is now unreadable")
		}
		return r.Value, nil
	}
}

package sqlite

import (
	"bytes"
	"encoding/binary"
	"errors"
	"io/fs"
	"math"
	"os"
	"slices"

	"github.com/keelson-io/keelson/drivers/damage"
)

// This file reads SQLite's file format without SQLite (https://sqlite.org/fileformat2.html). It trusts no byte, and writes none.

// The types of a table's pages.
const (
	interiorPage = 5
	leafPage     = 13
)

// pageFile is a database as it would be after the roll-back of its journal, except that it is not shortened.
type pageFile struct {
	file, journal *os.File
	size          int64            // of a page
	count         uint32           // the number of pages, with a last one that is cut off
	restored      map[uint32]int64 // the offsets of the pages in the journal
}

// setSize sets the size of a page, and counts the pages in a file of the given length.
func (p *pageFile) setSize(size, fileSize int64) {
	p.size, p.count = size, uint32((fileSize+size-1)/size)
}

// read returns a page. Bytes that cannot be read are zero.
func (p *pageFile) read(number uint32) []byte {
	if at, ok := p.restored[number]; ok {
		page := make([]byte, p.size)
		_, _ = p.journal.ReadAt(page, at)
		return page
	}
	return p.readStored(number)
}

// readStored is like read, but ignores the journal.
func (p *pageFile) readStored(number uint32) []byte {
	page := make([]byte, p.size)
	if number > 0 {
		_, _ = p.file.ReadAt(page, int64(number-1)*p.size)
	}
	return page
}

// readJournal finds the pages that a roll-back would restore. Unlike SQLite, it goes on after a page with a wrong checksum.
func (p *pageFile) readJournal() (err error) {
	if p.journal, err = os.Open(p.file.Name() + "-journal"); err != nil {
		if errors.Is(err, fs.ErrNotExist) {
			return nil
		}
		return err
	}
	for at := int64(0); ; at = roundUp(at, journalSector) {
		var h [28]byte
		if _, err := p.journal.ReadAt(h[:], at); err != nil || string(h[:len(journalMagic)]) != journalMagic {
			return nil
		}
		at += journalSector
		for range binary.BigEndian.Uint32(h[8:]) {
			if _, err := p.journal.ReadAt(h[:4], at); err != nil {
				return nil
			}
			if number := binary.BigEndian.Uint32(h[:]); p.restored[number] == 0 {
				p.restored[number] = at + 4
			}
			at += p.size + 8
		}
	}
}

// cellsOf returns the type of a page and the offsets of its cells. The type is 0 if the page is no page of a table.
func cellsOf(number uint32, page []byte) (kind byte, offsets []int, rightChild uint32) {
	h, pointers := page, 8
	if number == 1 {
		h = page[headerBytes:]
	}
	if h[0] == interiorPage {
		pointers, rightChild = 12, binary.BigEndian.Uint32(h[8:])
	} else if h[0] != leafPage {
		return 0, nil, 0
	}
	n := int(binary.BigEndian.Uint16(h[3:]))
	if pointers+2*n > len(h) {
		return 0, nil, 0
	}
	for i := range n {
		offsets = append(offsets, min(int(binary.BigEndian.Uint16(h[pointers+2*i:])), len(page)))
	}
	return h[0], offsets, rightChild
}

// treeWalk visits the cells of a table in order.
type treeWalk struct {
	*pageFile
	seen map[uint32]bool
	// cell is called for each cell, with the rest of its page. broken is called for a page that cannot be part of the table.
	cell   func(page uint32, cell []byte)
	broken func(page uint32)
}

// maxDepth is SQLite's limit for the depth of a table.
const maxDepth = 20

func (w *treeWalk) walk(number uint32, depth int) {
	page := w.read(number)
	kind, offsets, right := cellsOf(number, page)
	loops := w.seen[number] || depth > maxDepth
	emptyChild := depth > 0 && len(offsets) == 0 // only the root may be empty
	if kind == 0 || loops || emptyChild {
		w.broken(number)
		return
	}
	w.seen[number] = true
	for _, at := range offsets {
		switch {
		case kind == leafPage:
			w.cell(number, page[at:])
		case at+4 <= len(page):
			w.walk(binary.BigEndian.Uint32(page[at:]), depth+1)
		default:
			w.broken(number)
		}
	}
	if kind == interiorPage {
		w.walk(right, depth+1)
	}
}

// records returns the rows of a small table, and reports whether all could be read.
func (p *pageFile) records(root uint32) (all []record, whole bool) {
	whole = true
	w := treeWalk{pageFile: p, seen: map[uint32]bool{}, broken: func(uint32) { whole = false }}
	w.cell = func(_ uint32, cell []byte) {
		r, ok := p.record(cell)
		whole = whole && ok
		if ok {
			all = append(all, r)
		}
	}
	w.walk(root, 0)
	return all, whole
}

// record is a decoded cell of a leaf.
type record struct {
	rowid    int64
	columns  []any // nil, int64 or []byte
	size     int   // of the cell on its page
	overflow int64 // the bytes on overflow pages
	torn     bool  // the chain of overflow pages ends too early, so the last column is cut short
}

// maxColumns is the number of columns in the widest table.
const maxColumns = 7

// record decodes a cell. If overflow pages are unreadable, their bytes are zero. If their chain leaves the file, the record is torn.
func (p *pageFile) record(cell []byte) (r record, ok bool) {
	length, a := sqliteVarint(cell)
	rowid, b := sqliteVarint(cell[a:])
	r.rowid, r.size = rowid, a+b
	local := length
	if local > p.size-35 {
		least := (p.size-12)*32/255 - 23
		if local = least + (length-least)%(p.size-4); local > p.size-35 {
			local = least
		}
		r.size += 4
	}
	r.size += int(local)
	if a == 0 || b == 0 || length < 0 || length > math.MaxInt32 || r.size > len(cell) {
		return r, false
	}
	payload := cell[a+b : a+b+int(local) : a+b+int(local)]
	types, at, ok := columnTypes(payload, length)
	if !ok {
		return r, false
	}
	if r.overflow = length - local; r.overflow > 0 {
		payload = p.withOverflow(payload, binary.BigEndian.Uint32(cell[r.size-4:]), length)
		r.torn = int64(len(payload)) < length
	}
	for _, t := range types {
		if at > int64(len(payload)) {
			return r, false
		}
		end := min(at+columnSize(t), int64(len(payload)))
		r.columns = append(r.columns, columnOf(t, payload[at:end:end]))
		at += columnSize(t)
	}
	return r, true
}

// withOverflow returns the local part of a payload, followed by the chain of overflow pages that begins at next. The result is shorter
// than length if the chain leaves the file, or is longer than the file. So a damaged length cannot cost more memory than the file has.
func (p *pageFile) withOverflow(local []byte, next uint32, length int64) []byte {
	length = min(length, int64(len(local))+(int64(p.count)+int64(len(p.restored)))*(p.size-4))
	payload := append(make([]byte, 0, length), local...)
	exists := func(number uint32) bool { return number != 0 && (number <= p.count || p.restored[number] != 0) }
	for int64(len(payload)) < length && exists(next) {
		page := p.read(next)
		next = binary.BigEndian.Uint32(page)
		payload = append(payload, page[4:min(p.size, 4+length-int64(len(payload)))]...)
	}
	return payload
}

// columnTypes decodes a record's header, and returns its size. The header is valid if its columns add up to the record's length.
func columnTypes(payload []byte, length int64) (types []int64, size int64, ok bool) {
	size, at := sqliteVarint(payload)
	if at == 0 || size < int64(at) || size > int64(len(payload)) {
		return nil, 0, false
	}
	sum := size
	for rest := payload[at:size]; len(rest) > 0; rest = rest[at:] {
		var t int64
		if t, at = sqliteVarint(rest); at == 0 || t < 0 || columnSize(t) > length || len(types) == maxColumns {
			return nil, 0, false
		}
		types, sum = append(types, t), sum+columnSize(t)
	}
	return types, size, sum == length
}

func columnSize(t int64) int64 {
	if t >= 12 {
		return (t - 12) / 2
	}
	return [...]int64{0, 1, 2, 3, 4, 6, 8, 8, 0, 0, 0, 0}[t]
}

func columnOf(t int64, b []byte) any {
	switch {
	case t >= 12:
		return b
	case t == 8, t == 9:
		return t - 8
	case len(b) == 0:
		return nil
	}
	n := int64(int8(b[0]))
	for _, c := range b[1:] {
		n = n<<8 | int64(c)
	}
	return n
}

// sqliteVarint decodes a number, and returns its size. The size is 0 if b is too short.
func sqliteVarint(b []byte) (n int64, size int) {
	for i, c := range b {
		if i == 8 {
			return n<<8 | int64(c), 9
		}
		if n = n<<7 | int64(c&0x7f); c < 0x80 {
			return n, i + 1
		}
	}
	return 0, 0
}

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
	return slices.ContainsFunc(parts, func(b []byte) bool { return len(b) <= damage.MendBytes && flipUntil(b, intact) })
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
func salvaged(r *Row, value func() ([]byte, error)) damage.SalvagedRow {
	return damage.SalvagedRow{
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

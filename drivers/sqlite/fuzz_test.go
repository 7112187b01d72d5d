package sqlite

import (
	"bytes"
	"encoding/binary"
	"errors"
	"maps"
	"math"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/damage"
)

// specimen is a closed log, with the rows that were written to it.
type specimen struct {
	path string
	rows map[int64]Row // without the scrubbed ones
	last int64
}

// newSpecimen writes an entry for each two bytes of the plan. They give the size of the value, and say which entries are scrubbed.
func newSpecimen(t testing.TB, pageSize int, plan []byte) *specimen {
	s := &specimen{path: filepath.Join(t.TempDir(), "keelson.db"), rows: map[int64]Row{}}
	l, err := Open(t.Context(), Options{Path: s.path, PageSize: pageSize, Lazy: true, Readers: 1})
	if err != nil {
		t.Fatal(err)
	}
	var batches []Marked
	var scrubbed []int64
	for ; len(plan) >= 2; plan = plan[2:] {
		value := bytes.Repeat([]byte{byte(s.last), 'v', plan[1]}, pageSize+255)[:int(plan[0]&0x7f)*pageSize/64+int(plan[1])]
		m := Marked{Batch: &drivers.Batch{ID: drivers.BatchID{1, byte(s.last)}, Time: time.UnixMilli(1_700_000_000_000), Server: 7}, Mark: Mark{plan[1] % 2}}
		m.Batch.Entries = []drivers.Entry{{Position: s.last + 1, Kind: 1, Meta: []byte{'m', byte(s.last)}, Value: value}}
		batches, s.rows[s.last+1] = append(batches, m), m.Rows(s.last)[0]
		if s.last++; plan[0]&0x80 != 0 && len(plan) >= 4 {
			scrubbed = append(scrubbed, s.last)
			delete(s.rows, s.last)
		}
	}
	if len(batches) > 0 {
		err = errors.Join(l.AppendAll(t.Context(), drivers.End{}, batches), l.Scrub(t.Context(), scrubbed))
	}
	if err := errors.Join(err, l.Close()); err != nil {
		t.Fatal(err)
	}
	return s
}

// specimenPlan has small rows, rows with one and two overflow pages, and scrubbed rows.
const specimenPlan = "\x00\x05\x80\x09\x10\x00\x48\x01\x00\x00\xa0\x02\x7f\xff\x08\x03\x00\x04\x20\x07"

// compare checks that the rows that pass for intact are those that were written. Other damage may pass for a flipped bit.
func (s *specimen) compare(t *testing.T, db *damage.SalvagedDatabase) {
	for i, r := range db.Rows {
		if i > 0 && r.Position <= db.Rows[i-1].Position || r.Position > db.Reach {
			t.Errorf("row %d is out of order", r.Position)
		}
		value, err := r.Value()
		want, written := s.rows[r.Position]
		switch {
		case !r.Checked || r.Mended:
		case !written && r.Position > db.Unlisted && len(db.Faults) == 0:
			t.Errorf("row %d was scrubbed, and is back", r.Position)
		case !written:
		case r.Kind != want.Kind || !bytes.Equal(r.Meta, want.Meta) || !bytes.Equal(r.Closing, want.Closing):
			t.Errorf("row %d is %+v, want %+v", r.Position, r, want)
		case !r.BadValue && (err != nil || !bytes.Equal(value, want.Value)):
			t.Errorf("row %d has the value %x and error %v, want %x", r.Position, value, err, want.Value)
		}
	}
}

// FuzzSalvageSound checks that Salvage reads all of a file that SQLite wrote, with any page size. The header is not needed for that.
func FuzzSalvageSound(f *testing.F) {
	for shift := range uint8(8) {
		f.Add(shift, []byte(specimenPlan), shift%2 == 0)
	}
	f.Add(uint8(7), []byte{}, false)            // the header says 1 for 65,536, and no row shows the size
	f.Add(uint8(1), []byte("\x7f\x00"), true)   // only a row with overflow pages shows the size
	f.Add(uint8(4), []byte("\xa00\x100"), true) // the only row lies in the first half of its page
	f.Add(uint8(0), []byte{}, true)
	f.Fuzz(func(t *testing.T, shift uint8, plan []byte, headless bool) {
		s := newSpecimen(t, 512<<(shift%8), plan[:min(len(plan), 200)])
		if headless {
			file, err := os.OpenFile(s.path, os.O_WRONLY, 0)
			if err == nil {
				_, err = file.Write(make([]byte, counterAt))
			}
			if err := errors.Join(err, file.Close()); err != nil {
				t.Fatal(err)
			}
		}
		db, err := Salvage(t.Context(), s.path)
		if err != nil {
			t.Fatal(err)
		}
		defer db.Close()
		s.compare(t, db)
		flawed := slices.ContainsFunc(db.Rows, func(r damage.SalvagedRow) bool { return r.BadValue || r.Mended || !r.Checked })
		if len(db.Rows) != len(s.rows) || flawed || len(db.Missing)+len(db.Faults) > 0 || !db.EndKnown || db.Reach != s.last {
			t.Errorf("got %d rows up to %d, want %d up to %d; missing: %v, faults: %q", len(db.Rows), db.Reach, len(s.rows), s.last, db.Missing, db.Faults)
		}
	})
}

// overwritten applies edits to a copy of data. An edit has two bytes for the offset, one for the length, and the new bytes.
// The fuzzer's own mutations would move all later pages.
func overwritten(data, edits []byte) []byte {
	data = bytes.Clone(data)
	for len(edits) > 3 && len(data) > 0 {
		n := min(1+int(edits[2]), len(edits)-3)
		copy(data[int(binary.BigEndian.Uint16(edits))%len(data):], edits[3:3+n])
		edits = edits[3+n:]
	}
	return data
}

// journalOf returns a journal that restores some pages of a database with pages of 512 bytes.
func journalOf(t testing.TB, data []byte, pages ...uint32) []byte {
	j := journal{path: filepath.Join(t.TempDir(), "journal"), pageSize: 512}
	err := j.begin(binary.BigEndian.Uint32(data[counterAt:]), uint32(len(data)/512), map[uint32]bool{})
	if err != nil {
		t.Fatal(err)
	}
	j.nonce = 1
	for part := range slices.Chunk(pages, 2) {
		err = errors.Join(err, j.add(bytes.NewReader(data), part))
	}
	written, readErr := os.ReadFile(j.path)
	if err := errors.Join(err, readErr, j.file.Close()); err != nil {
		t.Fatal(err)
	}
	return written
}

// writeDamaged writes a database and its journal, which may be nil. It returns the database's path.
func writeDamaged(t *testing.T, data, journal []byte) string {
	path := filepath.Join(t.TempDir(), "keelson.db")
	err := os.WriteFile(path, data, 0o600)
	if journal != nil {
		err = errors.Join(err, os.WriteFile(path+"-journal", journal, 0o600))
	}
	if err != nil {
		t.Fatal(err)
	}
	return path
}

func specimenFile(f testing.TB) (*specimen, []byte) {
	s := newSpecimen(f, 512, []byte(specimenPlan))
	data, err := os.ReadFile(s.path)
	if err != nil {
		f.Fatal(err)
	}
	return s, data
}

// FuzzSalvage damages a file and its journal. Salvage must return no wrong row. If the head is intact, it must lose none in silence.
func FuzzSalvage(f *testing.F) {
	s, data := specimenFile(f)
	journal := journalOf(f, data, 1, logRoot, headRoot, ledgerRoot+1)
	for at := 0; at+512 <= len(data); at += 512 {
		// These edits change nothing. They lead the mutations to the start of each page, and to its last cells.
		for _, at := range []int{at, at + 512 - 64} {
			f.Add(append(binary.BigEndian.AppendUint16(nil, uint16(at)), append([]byte{63}, data[at:at+64]...)...), []byte{}, uint16(0))
		}
	}
	f.Add([]byte("\x04\x00\x01\xff\xff"), []byte("\x0e\x08\x03\x00\x00\x00\x02"), uint16(0))
	f.Add([]byte{}, []byte{}, uint16(700))
	f.Fuzz(func(t *testing.T, edits, journalEdits []byte, cut uint16) {
		var undo []byte
		if len(journalEdits) > 0 {
			undo = overwritten(journal, journalEdits)
		}
		db, err := Salvage(t.Context(), writeDamaged(t, overwritten(data, edits)[:len(data)-int(cut)%len(data)], undo))
		if errors.Is(err, drivers.ErrCorrupt) || errors.Is(err, drivers.ErrNewer) || errors.Is(err, drivers.ErrForeign) {
			return
		}
		if err != nil {
			t.Fatal(err)
		}
		defer db.Close()
		s.compare(t, db)
		if slices.ContainsFunc(db.Faults, func(fault string) bool { return strings.Contains(fault, "head row") }) {
			return
		}
		for p := range s.rows {
			if p > db.Unlisted && !slices.Contains(db.Missing, p) && !slices.ContainsFunc(db.Rows, func(r damage.SalvagedRow) bool { return r.Position == p }) {
				t.Errorf("row %d is neither there nor missing; faults: %q", p, db.Faults)
			}
		}
	})
}

// The head of schema 2 has no checksum. With an absurd scrub mark it counts as damaged, and the rows are still read.
func TestSalvageAbsurdMark(t *testing.T) {
	s, data := specimenFile(t)
	for _, mark := range []int64{-1, math.MaxInt64} {
		leaf := binary.BigEndian.AppendUint64([]byte("\x0d\x00\x00\x00\x01\x00\x00\x00\x00\x0a"+"\x0c\x01\x04\x00\x06\x08"), uint64(mark))
		copy(data[(headRoot-1)*512:], leaf)
		db, err := Salvage(t.Context(), writeDamaged(t, data, nil))
		if err != nil {
			t.Fatal(err)
		}
		if len(db.Rows) != len(s.rows) || !slices.Contains(db.Faults, "its head row is damaged") {
			t.Errorf("mark %d: got %d rows and the faults %q, want %d rows and a damaged head", mark, len(db.Rows), db.Faults, len(s.rows))
		}
		if err := db.Close(); err != nil {
			t.Error(err)
		}
	}
}

// FuzzPages reads any bytes as a table. The work for a cell must be limited by the size of the file, whatever length the cell claims.
func FuzzPages(f *testing.F) {
	_, data := specimenFile(f)
	for root := range uint8(ledgerRoot) {
		f.Add(data, root+1)
	}
	// A leaf whose only cell claims a column of 1 GiB.
	f.Add(overwritten(make([]byte, 1024), []byte("\x02\x00\x0b\x0d\x00\x00\x00\x01\x00\x00\x00\x00\x0a"+"\x84\x80"+
		"\x02\x0c\x09\x80\x80\x06\x01\x06\x88\x80\x80\x80\x0c")), uint8(2))
	f.Fuzz(func(t *testing.T, data []byte, root uint8) {
		file, err := os.Open(writeDamaged(t, data, nil))
		if err != nil {
			t.Fatal(err)
		}
		defer file.Close()
		p := &pageFile{file: file, size: 512, count: uint32((len(data) + 511) / 512)}
		w := treeWalk{pageFile: p, seen: map[uint32]bool{}, broken: func(uint32) {}}
		cells := uint64(0)
		w.cell = func(_ uint32, cell []byte) {
			cells++
			if r, ok := p.record(cell); ok && (r.size <= 0 || r.size > len(cell) || len(r.columns) > maxColumns) {
				t.Errorf("%d bytes were read as a cell of %d bytes with %d columns", len(cell), r.size, len(r.columns))
			}
		}
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		w.walk(uint32(root), 0)
		runtime.ReadMemStats(&after)
		if n := after.TotalAlloc - before.TotalAlloc; n > 16<<20+(256+4*cells)*uint64(len(data)+1024) {
			t.Errorf("%d cells in %d bytes took %d", cells, len(data), n)
		}
	})
}

// FuzzJournal reads any bytes as a journal, as Open and Salvage do. Both must stay within the file.
func FuzzJournal(f *testing.F) {
	_, data := specimenFile(f)
	f.Add(journalOf(f, data, 1))
	f.Add(journalOf(f, data, 1, 3, 4))
	f.Fuzz(func(t *testing.T, journal []byte) {
		file, err := os.Open(writeDamaged(t, data, append([]byte{}, journal...)))
		if err != nil {
			t.Fatal(err)
		}
		defer file.Close()
		u, err := readUndo(file.Name() + "-journal")
		if err != nil || u.bytes < 0 || int(u.saves) > len(journal)/journalSector+1 {
			t.Errorf("got %+v and error %v for %d bytes", u, err, len(journal))
		}
		if err := checkFiles(file); err != nil && !errors.Is(err, drivers.ErrCorrupt) {
			t.Error(err)
		}
		p := &pageFile{file: file, size: 512, restored: map[uint32]int64{}}
		if err := p.readJournal(); err != nil {
			t.Fatal(err)
		}
		defer p.journal.Close()
		for _, number := range slices.Sorted(maps.Keys(p.restored)) {
			if at := p.restored[number]; at > int64(len(journal)) || binary.BigEndian.Uint32(journal[at-4:]) != number {
				t.Errorf("page %d is not at byte %d", number, at)
			}
		}
	})
}

// FuzzBatchColumn checks that the checksums and the closing of a row are written back as they were read.
func FuzzBatchColumn(f *testing.F) {
	for _, mark := range []Mark{{}, {1}} {
		m := Marked{Batch: &drivers.Batch{ID: drivers.BatchID{1}, Time: time.UnixMilli(5), Server: 7, Entries: make([]drivers.Entry, 2)}, Mark: mark}
		for _, r := range m.Rows(3) {
			f.Add(r.appendBatchColumn(nil))
			f.Add(r.Closing)
		}
	}
	f.Fuzz(func(t *testing.T, column []byte) {
		var r Row
		if !r.setBatchColumn(column) {
			return
		}
		if got := r.appendBatchColumn(nil); !bytes.Equal(got, column) {
			t.Errorf("%x came back as %x", column, got)
		}
		if r.Closing == nil {
			return
		}
		c, err := decodeClosing(r.Closing)
		again := encodeClosing(&Marked{Batch: &drivers.Batch{ID: c.id, Time: c.time, Server: c.server}, Mark: c.mark})
		if err != nil || !bytes.HasPrefix(r.Closing, again) || closingOf(again) != c {
			t.Errorf("the closing %x came back as %x, with error %v", r.Closing, again, err)
		}
	})
}

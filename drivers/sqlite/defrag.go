package sqlite

import (
	"bytes"
	"context"
	"database/sql/driver"
	"encoding/binary"
	"errors"
	"fmt"
	"math"

	"github.com/keelson-io/keelson/drivers"
)

const (
	// These limits bound each transaction of Log.pack. An append waits for at most one such transaction.
	packBytes = 256 << 10
	packRows  = 2048
	// rowOverhead is the approximate size of a row without its meta and value.
	rowOverhead = 32
	// packGain decides whether a rewrite of rows is worth committing. The rewrite must free at least one page for every packGain
	// pages that it writes.
	packGain = 8
)

// Defragment implements drivers.Defragmenter. It repacks sparse pages, releases free pages, erases deleted bytes, and truncates the file.
// It works in short transactions, so appends and reads continue. See "Space" in DESIGN.md.
func (l *Log) Defragment(ctx context.Context) error {
	if l.opts.ReadOnly {
		return fmt.Errorf("defragment: %w: it was opened for inspection", drivers.ErrReadOnly)
	}
	// The second vacuum takes the pages that were freed meanwhile, which erase skips. A save truncates the file.
	for _, step := range []func(context.Context) error{l.pack, l.vacuum, l.erase, l.vacuum, l.Save} {
		if err := step(ctx); err != nil {
			return fmt.Errorf("defragment: %w", err)
		}
	}
	return nil
}

// vacuum counts the free pages once, and then releases that many. It does not keep going if concurrent scrubs free more pages.
func (l *Log) vacuum(ctx context.Context) error {
	total, inUse, err := l.Size(ctx)
	if err != nil {
		return err
	}
	for free := total - inUse; free > 0; free -= vacuumBytes {
		if err := l.vacuumSlice(ctx); err != nil {
			return err
		}
	}
	return nil
}

// pack rewrites the rows of sparse pages. Scrubbing leaves leaf pages up to two thirds empty. Deleting the rows and inserting
// them again in order fills the pages.
func (l *Log) pack(ctx context.Context) error {
	for after := int64(0); ; {
		r, err := l.nextRun(ctx, after)
		if err != nil || r.rows == 0 {
			return err
		}
		if l.mayBeSparse(r) {
			if err := l.freeing(ctx, func() error { return l.packRun(ctx, r) }); err != nil {
				return err
			}
		}
		after = r.last
	}
}

// run is a range of rows: its first and last position, the number of rows, and their size.
type run struct{ first, last, rows, bytes int64 }

// selectSizes has the columns that run.add decodes. length() does not read the value.
const selectSizes = "SELECT position, length(meta) + length(value) FROM log"

// add adds a row. It returns errStop when the run is full.
func (r *run) add(row []driver.Value) error {
	r.last = asInt(row[0])
	if r.rows++; r.rows == 1 {
		r.first = r.last
	}
	if r.bytes += asInt(row[1]) + rowOverhead; r.full() {
		return errStop
	}
	return nil
}

func (r *run) full() bool { return r.bytes >= packBytes || r.rows >= packRows }

// nextRun returns the next range of rows after the given position. It stops at the scrub mark: no rows are missing above the mark, so
// the pages there are already full.
func (l *Log) nextRun(ctx context.Context, after int64) (run, error) {
	var n run
	err := l.read(ctx, func(r *reader) error {
		return r.sizes.query(n.add, after, l.state.Load().scrubbed)
	})
	return n, err
}

// mayBeSparse reports whether rewriting the rows of r may free pages. It returns false if r has no gaps, because its pages are already
// full. It also returns false if the rows are large on average, because a large row fills most of its pages by itself.
func (l *Log) mayBeSparse(r run) bool {
	return r.last-r.first+1 > r.rows && r.bytes/r.rows < packGain*l.saver.pageSize/2
}

// packRun deletes and reinserts a range of rows. It rolls back if too few pages were freed. A rollback writes nothing to disk.
func (l *Log) packRun(ctx context.Context, r run) error {
	if err := l.lockWriter(ctx); err != nil {
		return err
	}
	defer l.unlockWriter()
	if err := l.writable(); err != nil {
		return fmt.Errorf("rewrite rows: %w", err)
	}
	gained, written, err := l.writer.pack(l.state.Load(), r)
	if err != nil {
		return fmt.Errorf("rewrite rows %d to %d: %w", r.first, r.last, l.explain(errors.Join(err, l.abandon())))
	}
	if gained <= 0 || gained*packGain < written/l.saver.pageSize {
		return l.abandon()
	}
	if err := l.commit(); err != nil {
		return fmt.Errorf("rewrite rows %d to %d: %w", r.first, r.last, l.explain(err))
	}
	l.saver.afterCommit()
	return nil
}

// pack begins a transaction and rewrites the rows of r. The results are the numbers of freed pages and of inserted bytes.
func (w *writer) pack(s *state, r run) (gained, written int64, err error) {
	if err := w.beginClean(); err != nil {
		return 0, 0, err
	}
	before, err := w.pagesInUse()
	if err != nil {
		return 0, 0, err
	}
	if written, err = w.rewrite(s, r.first, r.last); err != nil {
		return 0, 0, err
	}
	after, err := w.pagesInUse()
	return before - after, written, err
}

// rewrite deletes the rows from first to last, and inserts them again with checksums. It returns the number of inserted bytes. A damaged
// value stays damaged, and any other damage is an error.
func (w *writer) rewrite(s *state, first, last int64) (written int64, err error) {
	var rows []Row
	covered := first - 1
	err = w.rows.query(func(columns []driver.Value) error {
		row, ok := rowOf(columns, s.unchecked)
		switch {
		case row.Position > s.next(covered):
			return errStop
		case !s.allows(row.Position):
			return nil
		case !ok || row.Position <= covered:
			return badRow(row.Position)
		case row.Damaged && !row.Checked: // the rewrite would give the damaged value a valid checksum
			return badRow(row.Position)
		}
		row.Value, _ = columns[4].([]byte) // keep the damaged bytes, because a repair may find the flipped bit
		row.seal()
		rows, covered = append(rows, row), row.Position
		return nil
	}, covered, last)
	if err != nil {
		return 0, err
	}
	if next := s.next(covered); next <= last {
		return 0, missing(next, next)
	}
	if err := w.deleteRange.run(first, last); err != nil {
		return 0, err
	}
	for _, row := range rows {
		if err := w.inserter.put(row); err != nil {
			return 0, err
		}
		written += int64(len(row.Meta) + len(row.Value) + rowOverhead)
	}
	return written, w.inserter.flush()
}

// pagesInUse returns the number of pages in use, including the changes of the open transaction.
func (w *writer) pagesInUse() (int64, error) {
	ok, err := w.pages.queryRow()
	if err != nil {
		return 0, err
	}
	if !ok {
		return 0, errors.New("the pages could not be counted")
	}
	return asInt(w.pages.row[0]), nil
}

// A page keeps the bytes of its former rows. PRAGMA secure_delete would write each scrubbed value once more, and still miss the copies
// that SQLite leaves when it moves rows between pages. So Defragment zeroes the unused bytes in the file itself.

// eraseBytes is how much of the file one slice examines, and so about the size of its journal.
const eraseBytes = 1 << 20

// erase goes through the file from its end. Vacuuming moves pages towards the start, so no page can slip past.
func (l *Log) erase(ctx context.Context) (err error) {
	for next := uint32(math.MaxUint32); next > 1 && err == nil; {
		next, err = l.eraseSlice(ctx, next)
	}
	return err
}

// eraseSlice erases some pages from the given one downwards, and returns the number of the next.
func (l *Log) eraseSlice(ctx context.Context, number uint32) (uint32, error) {
	if err := l.lockWriter(ctx); err != nil {
		return 0, err
	}
	defer l.unlockWriter()
	// SQLite must not keep a page in the WAL or in its cache, or a later save would bring the bytes back.
	if err := l.saveLocked(never); err != nil {
		return 0, err
	}
	if l.SaveFailed() {
		return 0, errors.New("the file could not be truncated, and may keep deleted values")
	}
	s := l.saver
	file := pageFile{file: l.file, size: s.pageSize, count: s.length}
	c := change{pages: map[uint32][]byte{}, size: s.length, length: s.length}
	number = min(number, s.length)
	for left := eraseBytes / s.pageSize; left > 0 && number > 1; left, number = left-1, number-1 {
		if role, _ := file.roleOf(number); role != rootRole && role != treeRole {
			continue
		}
		if erased := file.erase(number, c.pages); !erased {
			l.opts.Logger.Warn("a page is damaged or unreadable, and may keep deleted values", "path", l.opts.Path, "page", number)
		}
	}
	err := errors.Join(l.writer.conn.exec("PRAGMA shrink_memory"), samePath(l.file, l.opts.Path))
	if err == nil && len(c.pages) > 0 {
		s.endCheck()
		defer func() { <-l.checking }()
		err = s.overwrite(c, never)
		l.wal.DropReadAhead()
	}
	return number, l.explain(err)
}

// The roles of a table's pages in SQLite's pointer map.
const rootRole, treeRole = 1, 5

// roleOf returns a page's entry in the pointer map. A page's own bytes do not tell its role, because a free page keeps them.
func (p *pageFile) roleOf(number uint32) (role byte, parent uint32) {
	var entry [5]byte
	n, each := int64(number), p.size/int64(len(entry))+1
	mapPage := (n-2)/each*each + 2
	if mapPage == 1<<30/p.size+1 { // SQLite leaves out the page with its lock bytes
		mapPage++
	}
	if n > mapPage {
		_, _ = p.file.ReadAt(entry[:], (mapPage-1)*p.size+(n-mapPage-1)*int64(len(entry))) // the caller cannot use a page without a role
	}
	return entry[0], binary.BigEndian.Uint32(entry[1:])
}

// erase adds the new content of a table's page and of its overflow pages to changed, if they have unused bytes that are not zero.
// It returns false unless it can account for every byte of the page. A repair may need all bytes of a damaged one.
func (p *pageFile) erase(number uint32, changed map[uint32][]byte) bool {
	page := p.read(number)
	kind, offsets, _ := cellsOf(number, page)
	word := func(at int) int { return int(binary.BigEndian.Uint16(page[at:])) }
	clean, header := make([]byte, len(page)), 8
	if kind == interiorPage {
		header = 12
	}
	copy(clean, page[:header+2*len(offsets)])
	accounted := (word(5)-1)&0xffff + 1 + int(page[7]) // all before the first cell, where 0 means 65536, and the fragments
	for at := word(1); at != 0 && at+4 <= len(page) && word(at+2) > 0 && accounted <= len(page); at = word(at) {
		copy(clean[at:], page[at:at+4]) // a free block begins with the offset of the next one, and its size
		accounted += word(at + 2)
	}
	for _, at := range offsets {
		_, keySize := sqliteVarint(page[min(at+4, len(page)):])
		size := min(4+keySize, len(page)-at)
		if kind == leafPage {
			r, ok := p.record(page[at:])
			if size = r.size; !ok || !p.eraseOverflow(number, binary.BigEndian.Uint32(page[at+size-4:]), r.overflow, changed) {
				return false
			}
		}
		accounted += copy(clean[at:], page[at:at+size])
	}
	if kind == 0 || accounted != len(page) {
		return false
	}
	if !bytes.Equal(clean, page) {
		changed[number] = clean
	}
	return true
}

// eraseOverflow is like erase, for the end of a chain of overflow pages that has so many bytes.
func (p *pageFile) eraseOverflow(parent, number uint32, length int64, changed map[uint32][]byte) bool {
	for room := p.size - 4; length%room != 0; length -= room {
		if _, listed := p.roleOf(number); listed != parent {
			return false
		}
		page := p.read(number)
		if length < room {
			if len(bytes.TrimRight(page, "\x00")) > int(4+length) {
				clear(page[4+length:])
				changed[number] = page
			}
			break
		}
		parent, number = number, binary.BigEndian.Uint32(page)
	}
	return true
}

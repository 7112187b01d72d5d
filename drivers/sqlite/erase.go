package sqlite

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"math"
)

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

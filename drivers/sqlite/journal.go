package sqlite

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"path/filepath"
)

// journal is a rollback journal in SQLite's own format (https://sqlite.org/fileformat2.html, section 3): the old content of
// the pages that a save writes over. If the save is broken off, whoever opens the database next, SQLite itself,
// writes them back.
//
// The file has segments, one for each call of add: a header of one sector and then the pages. A header that is zero ends
// the journal for SQLite, so it is written when its pages are on disk.
type journal struct {
	disk     disk
	path     string
	pageSize int64

	// What follows is of the file; it is nil if there is none.
	file    diskFile
	named   bool            // its name is on disk
	end     int64           // where the next segment begins
	origin  uint32          // how many pages the database had
	nonce   uint32          // begins each checksum
	pages   map[uint32]bool // that it has, or that nobody needs
	headers []segment       // not known to be on disk
	// stamp is the database's old stamp, plus one for each segment. Once it was used for the header, another attempt needs a new segment.
	stamp     uint32
	stampUsed bool
}

type segment struct {
	at    int64
	pages uint32
}

const (
	journalMagic  = "\xd9\xd5\x05\xf9\x20\xa1\x63\xd7"
	journalSector = 512
	// ioBytes is how much a save reads or writes at once. A write makes an extent of the page cache as large as itself, and Linux counts all of it as written whenever a part
	// changes later: with 1 MiB a put of 1 KiB counted half a kB more.
	ioBytes = 64 << 10
)

// begin makes the file, for a database with this stamp and so many pages. Some of them are unneeded.
func (j *journal) begin(stamp, origin uint32, unneeded map[uint32]bool) error {
	f, err := j.disk.create(j.path)
	if err != nil {
		return err
	}
	*j = journal{disk: j.disk, path: j.path, pageSize: j.pageSize, file: f, stamp: stamp, origin: origin, nonce: rand.Uint32(), pages: unneeded}
	return nil
}

// add takes in the pages, as they are in the database, that the journal does not have yet. When it returns nil they may be written over.
func (j *journal) add(db io.ReaderAt, pages []uint32) error {
	var missing []uint32
	for _, p := range pages {
		if p <= j.origin && !j.pages[p] {
			missing = append(missing, p)
		}
	}
	if len(missing) > 0 || j.stampUsed {
		if err := j.write(db, missing); err != nil {
			return err
		}
	}
	if !j.named {
		if err := j.disk.syncDir(filepath.Dir(j.path)); err != nil {
			return err
		}
		j.named = true
	}
	if len(j.headers) == 0 {
		return nil
	}
	for _, h := range j.headers {
		if err := writeAt(j.file, j.header(h), h.at); err != nil {
			return err
		}
	}
	if err := j.file.Sync(); err != nil {
		return err
	}
	j.headers = nil
	return nil
}

// write writes a segment without its header.
func (j *journal) write(db io.ReaderAt, pages []uint32) error {
	record := j.pageSize + 8
	end := j.end + journalSector + int64(len(pages))*record
	// At once, so that the file never ends with what somebody has put on a page: SQLite looks for the name of another journal there.
	if err := j.file.Truncate(end); err != nil {
		return err
	}
	buf := make([]byte, journalSector, min(end-j.end, ioBytes+record))
	at := j.end
	for _, p := range pages {
		buf = binary.BigEndian.AppendUint32(buf, p)
		n := len(buf)
		buf = buf[:n+int(j.pageSize)]
		if _, err := db.ReadAt(buf[n:], int64(p-1)*j.pageSize); err != nil {
			return err
		}
		buf = binary.BigEndian.AppendUint32(buf, j.checksum(buf[n:]))
		if len(buf) >= ioBytes {
			if err := writeAt(j.file, buf, at); err != nil {
				return err
			}
			at, buf = at+int64(len(buf)), buf[:0]
		}
	}
	if err := writeAt(j.file, buf, at); err != nil {
		return err
	}
	if err := j.file.Sync(); err != nil {
		return err
	}
	// From here on nothing is written over this segment: its header may be on disk even if that fails.
	j.headers = append(j.headers, segment{at: j.end, pages: uint32(len(pages))})
	j.end, j.stamp, j.stampUsed = wholeSectors(end), j.stamp+1, false
	for _, p := range pages {
		j.pages[p] = true
	}
	return nil
}

func wholeSectors(n int64) int64 { return (n + journalSector - 1) / journalSector * journalSector }

func (j *journal) header(s segment) []byte {
	h := make([]byte, 0, journalSector)
	h = append(h, journalMagic...)
	for _, n := range [...]uint32{s.pages, j.nonce, j.origin, journalSector, uint32(j.pageSize)} {
		h = binary.BigEndian.AppendUint32(h, n)
	}
	return h[:journalSector]
}

// checksum is SQLite's: of every 200th byte.
func (j *journal) checksum(page []byte) uint32 {
	sum := j.nonce
	for i := len(page) - 200; i > 0; i -= 200 {
		sum += uint32(page[i])
	}
	return sum
}

// errUndecided says that a save may have been the last one or not: a loss of power would tell.
var errUndecided = errors.New("it is unknown whether what was saved will last")

// remove ends the journal, and so the save: from then on its pages are the database.
func (j *journal) remove() error {
	if err := j.disk.remove(j.path); err != nil {
		return err
	}
	_ = j.file.Close() // nobody needs what is in it
	j.file = nil
	// If the name is still there after a loss of power, the journal rolls back this save, and what it has is all that was changed.
	if err := j.disk.syncDir(filepath.Dir(j.path)); err != nil {
		return fmt.Errorf("%w: %w", errUndecided, err)
	}
	return nil
}

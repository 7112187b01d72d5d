package sqlite

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"path/filepath"
)

// journal is a rollback journal in SQLite's format (https://sqlite.org/fileformat2.html, section 3). It holds the old content
// of the pages that a save overwrites. After an interrupted save, SQLite restores that content when it opens the database.
//
// Each call of journal.add can append a segment: a header of one sector, and then the pages. The header is all zeros until the pages
// are durable. SQLite stops reading at a header of zeros, so it never restores an incomplete segment.
type journal struct {
	disk     disk
	path     string
	pageSize int64

	// file is nil if there is no journal. The fields below describe this file.
	file    diskFile
	named   bool            // the directory entry is durable
	end     int64           // where the next segment begins
	origin  uint32          // the database's original page count
	nonce   uint32          // the checksum seed
	pages   map[uint32]bool // pages that are journaled, or need no journaling
	headers []segment       // headers that may not be durable yet
	// stamp is the sequence number of this save. It starts at the database's old stamp, and increases by one with each journal segment.
	// stampUsed is set once the stamp has been written to the database's header. If the save is retried after that, it must add a
	// segment to get a new stamp.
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
	// ioBytes is how much a save reads or writes at once. It is small because the Linux page cache keeps the data of each write as one
	// unit. If any part of a unit changes later, Linux's I/O statistics count the whole unit as written again. When ioBytes was 1 MiB,
	// they showed an extra 0.5 kB written per 1 KiB put.
	ioBytes = 64 << 10
)

// begin creates the journal for a database with the given stamp and page count. The pages in "unneeded" are never journaled.
func (j *journal) begin(stamp, origin uint32, unneeded map[uint32]bool) error {
	f, err := j.disk.create(j.path)
	if err != nil {
		return err
	}
	*j = journal{disk: j.disk, path: j.path, pageSize: j.pageSize, file: f, stamp: stamp, origin: origin, nonce: rand.Uint32(), pages: unneeded}
	return nil
}

// add copies the given pages from the database into the journal, and syncs the journal. It skips pages that are already there. After
// add succeeds, the caller may overwrite the given pages in the database.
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
	// Extend the file first, so that it never ends with user data. SQLite looks at the end of a journal for the name of a
	// super-journal (used for commits across databases). SQLite could mistake user data for such a name.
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
	// Move j.end past the segment before its header is written, so that a retry cannot overwrite the segment. Even a failed write of the
	// header can reach the disk, and make the segment valid.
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

// checksum computes SQLite's journal checksum, which sums every 200th byte.
func (j *journal) checksum(page []byte) uint32 {
	sum := j.nonce
	for i := len(page) - 200; i > 0; i -= 200 {
		sum += uint32(page[i])
	}
	return sum
}

// errUndecided means that a save is complete, but a power loss may still undo it.
var errUndecided = errors.New("it is unknown whether what was saved will last")

// remove deletes the journal, which commits the save.
func (j *journal) remove() error {
	if err := j.disk.remove(j.path); err != nil {
		return err
	}
	_ = j.file.Close() // the content is no longer needed
	j.file = nil
	// Until this sync, a power loss can bring the journal back. The journal then undoes the whole save.
	if err := j.disk.syncDir(filepath.Dir(j.path)); err != nil {
		return fmt.Errorf("%w: %w", errUndecided, err)
	}
	return nil
}

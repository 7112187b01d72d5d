package sqlite

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"

	"github.com/keelson-io/keelson/internal/base/disk"
)

// journal is a rollback journal in SQLite's format (https://sqlite.org/fileformat2.html, section 3). It holds the old content
// of the pages that a save overwrites. After an interrupted save, SQLite restores that content when it opens the database.
//
// Each call of journal.add can append a segment. A segment fills whole blocks, so writing it cannot destroy an earlier one:
//
//	| gate | 6 fillers | header | pages … | fillers |
//	|        one block          |   whole blocks    |
//
// The gate and the fillers are headers that announce no pages. Each header takes one sector. The gate is all zeros until the rest is
// durable. SQLite stops reading at a header of zeros, so it never restores an incomplete segment.
//
// Sectors of 4 KiB would need no fillers. But released versions assume 512 bytes when they check the stamps.
type journal struct {
	path     string
	pageSize int64

	// file is nil if there is no journal. The fields below describe this file.
	file   *disk.File
	named  bool            // the directory entry is durable
	end    int64           // where the next segment begins
	origin uint32          // the database's original page count
	nonce  uint32          // the checksum seed
	pages  map[uint32]bool // pages that are journaled, or need no journaling
	gates  []int64         // the offsets of gates that may not be durable yet
	// oldStamp is the stamp that a roll-back restores. stamp is the sequence number of this save: oldStamp plus the number of headers.
	// stampUsed is set once the stamp has been written to the database's header. If the save is retried after that, it must add a
	// segment to get a new stamp.
	oldStamp, stamp uint32
	stampUsed       bool
}

const (
	journalMagic  = "\xd9\xd5\x05\xf9\x20\xa1\x63\xd7"
	journalSector = 512
	// oldStampAt is where the journal has the old stamp. Released versions write page 1 into the second sector, after its page number,
	// and read the stamp there. Now that sector is a filler, which has the stamp at the same place. SQLite ignores those bytes.
	oldStampAt = journalSector + 4 + counterAt
	// ioBytes is how much a save reads or writes at once. It is small because the Linux page cache keeps the data of each write as one
	// unit. If any part of a unit changes later, Linux's I/O statistics count the whole unit as written again. When ioBytes was 1 MiB,
	// they showed an extra 0.5 kB written per 1 KiB put.
	ioBytes = 64 << 10
)

func (j *journal) create() (*disk.File, error) {
	return disk.OpenFile(j.path, os.O_CREATE|os.O_TRUNC|os.O_RDWR, 0o600)
}

// begin creates the journal for a database with the given stamp and page count. The pages in "unneeded" are never journaled.
func (j *journal) begin(stamp, origin uint32, unneeded map[uint32]bool) error {
	f, err := j.create()
	if err != nil {
		return err
	}
	*j = journal{path: j.path, pageSize: j.pageSize, file: f, origin: origin, nonce: rand.Uint32(), pages: unneeded}
	j.oldStamp, j.stamp = stamp, stamp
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
	// Without a durable name, a power cut could lose the whole journal and keep the overwritten pages.
	if !j.named {
		if err := disk.SyncStrictly(filepath.Dir(j.path)); err != nil {
			return err
		}
		j.named = true
	}
	if len(j.gates) == 0 {
		return nil
	}
	// Open the gates only now that their segments are durable. Otherwise a roll-back could write half-written pages into the database.
	for _, at := range j.gates {
		if err := writeAt(j.file, j.appendHeader(nil, 0), at); err != nil {
			return err
		}
	}
	if err := j.file.Sync(); err != nil {
		return err
	}
	j.gates = nil
	return nil
}

// write writes a segment without its gate.
func (j *journal) write(db io.ReaderAt, pages []uint32) error {
	record := j.pageSize + 8
	pagesEnd := j.end + blockBytes + int64(len(pages))*record
	fillFrom, end := roundUp(pagesEnd, journalSector), roundUp(pagesEnd, blockBytes)
	// Extend the file first, so that it never ends with user data. SQLite looks at the end of a journal for the name of a
	// super-journal (used for commits across databases). SQLite could mistake user data for such a name.
	if err := j.file.Truncate(end); err != nil {
		return err
	}
	buf := make([]byte, journalSector, min(end-j.end, ioBytes+record+blockBytes))
	for len(buf) < blockBytes-journalSector {
		buf = j.appendHeader(buf, 0)
	}
	buf = j.appendHeader(buf, len(pages))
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
			at += int64(len(buf))
			buf = buf[:0]
		}
	}
	buf = append(buf, make([]byte, fillFrom-pagesEnd)...)
	for at+int64(len(buf)) < end {
		buf = j.appendHeader(buf, 0)
	}
	if err := writeAt(j.file, buf, at); err != nil {
		return err
	}
	if err := j.file.Sync(); err != nil {
		return err
	}
	// Move j.end past the segment before its gate is written, so that a retry cannot overwrite the segment. Even a failed write of the
	// gate can reach the disk, and make the segment valid.
	j.gates = append(j.gates, j.end)
	j.stamp += uint32((blockBytes + end - fillFrom) / journalSector)
	j.end = end
	j.stampUsed = false
	for _, p := range pages {
		j.pages[p] = true
	}
	return nil
}

// appendHeader appends a header that announces the given number of pages.
func (j *journal) appendHeader(buf []byte, pages int) []byte {
	h := make([]byte, 0, journalSector)
	h = append(h, journalMagic...)
	for _, n := range [...]uint32{uint32(pages), j.nonce, j.origin, journalSector, uint32(j.pageSize)} {
		h = binary.BigEndian.AppendUint32(h, n)
	}
	h = h[:journalSector]
	binary.BigEndian.PutUint32(h[oldStampAt-journalSector:], j.oldStamp)
	return append(buf, h...)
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
	if err := disk.RemoveFile(j.path); err != nil {
		// A failed removal may have taken effect. The next save must not rely on a journal that has no name.
		if _, now := os.Lstat(j.path); !errors.Is(now, fs.ErrNotExist) {
			return err
		}
	}
	_ = j.file.Close() // the content is no longer needed
	j.file = nil
	// Until this sync, a power loss can bring the journal back. The journal then undoes the whole save.
	if err := disk.SyncStrictly(filepath.Dir(j.path)); err != nil {
		return fmt.Errorf("%w: %w", errUndecided, err)
	}
	return nil
}

// blockBytes is the unit in which flash is written. A loss of power can destroy the whole block that is being written, also the
// bytes that were not to change.
const blockBytes = 4096

// pendingByte is the offset of the page that SQLite reserves for locks. That page never has content.
const pendingByte = 1 << 30

// blockPages returns the given pages and all pages that share a block with one of them, in ascending order. It omits the page at
// pendingByte, because SQLite stops a roll-back at that page's number.
func blockPages(pageSize int64, pages []uint32) []uint32 {
	perBlock, lockPage := uint32(max(blockBytes/pageSize, 1)), uint32(pendingByte/pageSize)+1
	firsts := make([]uint32, len(pages))
	for i, p := range pages {
		firsts[i] = p - (p-1)%perBlock
	}
	slices.Sort(firsts)
	var all []uint32
	for _, first := range slices.Compact(firsts) {
		for i := range perBlock {
			if first+i != lockPage {
				all = append(all, first+i)
			}
		}
	}
	return all
}

// roundUp returns the first multiple of unit that is not below n.
func roundUp(n, unit int64) int64 { return (n + unit - 1) / unit * unit }

package sqlite

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"slices"

	"github.com/keelson-io/keelson/drivers"
)

// A stamp is the sequence number of a save. It is stored at both ends of the file:
//
//	| header, with the stamp as SQLite's change counter | pages … | trailer: "keelson save", stamp |
//
// A save writes the trailer first and the header last. A program that copies the file reads the header first and the trailer last.
// So a copy's two stamps are equal only if no page changed while the file was read. SQLite ignores the trailer. When SQLite itself
// writes the file, the trailer is cut off.
const (
	trailerMagic = "keelson save"
	trailerBytes = 16

	// Offsets in SQLite's header. The page count is valid only if the values at counterAt and validForAt are equal.
	counterAt  = 24
	pagesAt    = 28
	validForAt = 92
)

var errMixed error = damage{
	cause:  fmt.Errorf("%w: the database was copied while a server wrote it, and mixes older and newer pages, or its header or its end is damaged", drivers.ErrCorrupt),
	advice: "Use another copy, or " + repairStore,
}

// writeTrailer writes a trailer after the given number of pages.
func (s *saver) writeTrailer(pages uint32) error {
	return writeAt(s.file, binary.BigEndian.AppendUint32([]byte(trailerMagic), s.journal.stamp), int64(pages)*s.pageSize)
}

// stampEnd writes the trailer before any page is saved, and gives the file the length of that many pages. If the length changes,
// stampEnd writes a trailer at both the old and the new end. The old end needs one because a copy may stop there: tar, for example,
// reads the file's size before it copies the file.
func (s *saver) stampEnd(pages uint32) error {
	if err := s.writeTrailer(s.length); err != nil || pages == s.length {
		return err
	}
	s.length = max(s.length, pages)
	if err := s.writeTrailer(pages); err != nil || pages == s.length {
		return err
	}
	// The trailer must be durable before the truncation. An outdated one may still lie there, and Open would refuse it.
	if err := s.file.Sync(); err != nil {
		return err
	}
	return s.file.Truncate(int64(pages)*s.pageSize + trailerBytes)
}

// stampHeader writes page 1 with the new stamp, after all other pages.
func (s *saver) stampHeader(frames map[uint32]int64) error {
	from, at := io.ReaderAt(s.file), int64(0)
	if frame, changed := frames[1]; changed {
		from, at = s.log.wal, s.frameOffset(frame)+frameHeader
	}
	page := make([]byte, s.pageSize)
	if _, err := from.ReadAt(page, at); err != nil {
		return err
	}
	binary.BigEndian.PutUint32(page[counterAt:], s.journal.stamp)
	binary.BigEndian.PutUint32(page[validForAt:], s.journal.stamp)
	s.journal.stampUsed = true
	return writeAt(s.file, page, 0)
}

// checkStamps refuses a database that mixes pages of several saves, unless its journal undoes exactly those saves. A crash during a
// save always leaves such a journal, so checkStamps accepts every state that a crash can leave.
func checkStamps(db *os.File, u undo) error {
	info, err := db.Stat()
	if err != nil {
		return err
	}
	rest := info.Size() % journalSector
	if hasNoTrailer := rest == 0 || rest > trailerBytes || info.Size() < journalSector; hasNoTrailer {
		return nil // nothing to check: a file without a trailer was last written by SQLite, not by a save
	}
	if wal, err := os.Stat(db.Name() + "-wal"); err == nil && wal.Size() > 0 {
		return nil // nothing to check: a -wal file means that SQLite wrote the database, not a save
	}
	var header [headerBytes]byte
	var trailer [trailerBytes]byte
	if _, err := db.ReadAt(header[:], 0); err != nil {
		return err
	}
	if _, err := db.ReadAt(trailer[:], info.Size()-trailerBytes); err != nil {
		return err
	}
	first, last := binary.BigEndian.Uint32(header[counterAt:]), binary.BigEndian.Uint32(trailer[len(trailerMagic):])
	hasLast := rest == trailerBytes && string(trailer[:len(trailerMagic)]) == trailerMagic
	consistent := hasLast && first == last
	if u.saves > 0 {
		// Accept a missing trailer here. A power loss can leave the file at its new length, but without the new trailer. It can
		// also destroy the block of the trailer, or that of the header.
		headerFits := !isSQLite(header[:]) || u.explains(first)
		trailerFits := !hasLast || u.explains(last) || u.endsInZeros(last)
		consistent = headerFits && trailerFits && info.Size() >= u.bytes
	}
	if !consistent {
		return errMixed
	}
	return nil
}

// undo describes the effect of rolling back a journal.
type undo struct {
	stamp uint32 // the stamp of the database after the rollback
	bytes int64  // the size of that database
	saves uint32 // the most by which the undone saves have raised the stamp: one for each header of the journal
	// header is the header of that database. It is nil if the journal does not begin with page 1.
	header []byte
}

func (u undo) covers(stamp uint32) bool { return stamp-u.stamp <= u.saves }

// explains is like covers, but also accepts a stamp whose write has failed halfway. After a carry, the new high bytes and the old low
// bytes make a number that is too high.
func (u undo) explains(stamp uint32) bool {
	for _, carry := range [...]uint32{1 << 8, 1 << 16, 1 << 24} {
		if u.covers(stamp-stamp%carry) && u.covers(stamp-carry) {
			return true
		}
	}
	return u.covers(stamp)
}

// endsInZeros reports whether a trailer has only the first bytes of its stamp, because its write at a new end of the file has failed.
// A header with such a low stamp would belong to an earlier save. A trailer cannot, if a copy reads it after the header.
func (u undo) endsInZeros(stamp uint32) bool {
	return slices.Contains([]uint32{u.stamp &^ 0xff, u.stamp &^ 0xffff, u.stamp &^ 0xffffff, 0}, stamp)
}

// fits reports whether the interrupted save, or its roll-back, can have left a file of this size. Such a file has whole sectors, and
// at most a trailer after them. A snapshot never fits, because it ends in a longer hash.
func (u undo) fits(size int64) bool { return size >= u.bytes && size%journalSector <= trailerBytes }

// readUndo reads the headers of a journal. A journal undoes nothing if it is missing, or if no header announces pages.
func readUndo(path string) (u undo, _ error) {
	f, err := os.Open(path)
	if errors.Is(err, fs.ErrNotExist) {
		return u, nil
	}
	if err != nil {
		return u, err
	}
	defer f.Close()
	for at, empty := int64(0), true; ; u.saves++ {
		// After a header comes its first record: a page number (4 bytes) and then the page.
		const page = journalSector + 4
		var b [page + headerBytes]byte
		if _, err := f.ReadAt(b[:], at); err != nil && !errors.Is(err, io.EOF) {
			return u, err
		}
		number := func(at int) int64 { return int64(binary.BigEndian.Uint32(b[at:])) }
		pages, origin, pageSize := number(8), number(16), number(24)
		if string(b[:len(journalMagic)]) != journalMagic || pageSize > maxPageSize {
			if empty {
				return undo{}, nil
			}
			return u, nil
		}
		if at == 0 {
			u.stamp, u.bytes = uint32(number(oldStampAt)), origin*pageSize
		}
		if empty && pages > 0 && number(journalSector) == 1 {
			u.header = b[page:]
		}
		at = roundUp(at+journalSector+pages*(pageSize+8), journalSector)
		empty = empty && pages == 0
	}
}

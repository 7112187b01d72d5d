package sqlite

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"

	"github.com/keelson-io/keelson/drivers"
)

// A stamp numbers the saves of a database. It stands at both ends of the file:
//
//	| header, with the stamp as SQLite's change counter | pages … | trailer: "keelson save", stamp |
//
// A save writes the trailer first and the header last. A program that copies the file reads the header first and the trailer last. So the two stamps of
// a copy are equal only if no page changed while it was read. SQLite ignores the trailer, and cuts it off when it writes the file itself.
const (
	trailerMagic = "keelson save"
	trailerBytes = 16

	// These are offsets in SQLite's header. The number of pages counts only if the other two are equal.
	counterAt  = 24
	pagesAt    = 28
	validForAt = 92
)

var errMixed = fmt.Errorf("%w: the database was copied while a server wrote it, and mixes older and newer pages: use another copy, or restore a snapshot", drivers.ErrCorrupt)

// writeTrailer writes a trailer behind so many pages.
func (s *saver) writeTrailer(pages uint32) error {
	return writeAt(s.file, binary.BigEndian.AppendUint32([]byte(trailerMagic), s.journal.stamp), int64(pages)*s.pageSize)
}

// stampEnd begins the writing of a database of so many pages. It stamps the old end too: tar reads only as much as the file had when it began.
func (s *saver) stampEnd(pages uint32) error {
	if err := s.writeTrailer(s.length); err != nil || pages <= s.length {
		return err
	}
	s.length = pages
	return s.writeTrailer(pages)
}

// stampHeader ends the writing, with page 1.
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

// shrink cuts the file after a save, if it has more than so many pages. A crash leaves a trailer at either length.
func (s *saver) shrink(pages uint32) error {
	if pages >= s.length {
		return nil
	}
	if err := s.writeTrailer(pages); err != nil {
		return err
	}
	if err := s.file.Sync(); err != nil {
		return err
	}
	if err := s.file.Truncate(int64(pages)*s.pageSize + trailerBytes); err != nil {
		return err
	}
	if err := s.file.Sync(); err != nil {
		return err // the old length may come back, so the next save stamps that end
	}
	s.length = pages
	return nil
}

// checkStamps refuses a database that mixes pages of several saves, unless its journal undoes exactly those saves. It accepts all that a crash leaves.
func checkStamps(db *os.File) error {
	info, err := db.Stat()
	if err != nil || info.Size()%journalSector != trailerBytes {
		return err // without a trailer, SQLite wrote the file last
	}
	if wal, err := os.Stat(db.Name() + "-wal"); err == nil && wal.Size() > 0 {
		return nil // SQLite was writing it
	}
	var header [100]byte
	var trailer [trailerBytes]byte
	if _, err := db.ReadAt(header[:], 0); err != nil {
		return err
	}
	if _, err := db.ReadAt(trailer[:], info.Size()-trailerBytes); err != nil {
		return err
	}
	first, last := binary.BigEndian.Uint32(header[counterAt:]), binary.BigEndian.Uint32(trailer[len(trailerMagic):])
	hasLast := string(trailer[:len(trailerMagic)]) == trailerMagic
	u, err := readUndo(db.Name() + "-journal")
	if err != nil {
		return err
	}
	sound := hasLast && first == last
	if u.saves > 0 {
		// A loss of power can leave the file's new length without the trailer.
		sound = u.covers(first) && (!hasLast || u.covers(last)) && info.Size() >= u.bytes
	}
	if !sound {
		return errMixed
	}
	return nil
}

// undo says which saves a journal undoes.
type undo struct {
	stamp uint32 // of the database that it restores
	bytes int64  // the size of that database
	saves uint32 // one for each segment
}

func (u undo) covers(stamp uint32) bool { return stamp-u.stamp <= u.saves }

// readUndo reads the headers of a journal. A missing journal undoes nothing.
func readUndo(path string) (u undo, _ error) {
	f, err := os.Open(path)
	if errors.Is(err, fs.ErrNotExist) {
		return u, nil
	}
	if err != nil {
		return u, err
	}
	defer f.Close()
	for at := int64(0); ; u.saves++ {
		// The journal's first page is page 1, behind its number.
		const page = journalSector + 4
		var b [page + 100]byte
		if _, err := f.ReadAt(b[:], at); err != nil && !errors.Is(err, io.EOF) {
			return u, err
		}
		number := func(at int) int64 { return int64(binary.BigEndian.Uint32(b[at:])) }
		pages, origin, pageSize := number(8), number(16), number(24)
		if string(b[:len(journalMagic)]) != journalMagic || pageSize > maxPageSize {
			return u, nil
		}
		if at == 0 {
			u.stamp, u.bytes = uint32(number(page+counterAt)), origin*pageSize
		}
		at = wholeSectors(at + journalSector + pages*(pageSize+8))
	}
}

package sqlite

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/disk"
)

// checkFiles returns an error unless the database is a log, or its journal restores one. It changes nothing.
func checkFiles(db *os.File) error {
	header, err := readHeader(db)
	if err != nil {
		return err
	}
	u, err := readUndo(db.Name() + "-journal")
	if err != nil {
		return err
	}
	info, err := db.Stat()
	if err != nil {
		return err
	}
	// A loss of power can destroy the first block during a save. The roll-back will restore it, so judge the header in the journal.
	// But a file that an operator has put in the log's place must not be rolled back.
	headerDestroyed := !isSQLite(header) && !isBolt(header)
	journalRestoresIt := u.header != nil && u.fits(info.Size())
	if headerDestroyed && journalRestoresIt {
		header = u.header
	}
	if err := checkHeader(header, db.Name()); err != nil {
		return err
	}
	if err := checkLength(db.Name(), header, info.Size()); err != nil {
		return err
	}
	return checkStamps(db, u)
}

// checkLength refuses a database that ends inside its last page. SQLite notices only the loss of whole pages.
func checkLength(path string, header []byte, size int64) error {
	if other, err := findJournalOrWAL(path); other != "" || err != nil {
		return err // the recovery sets the length
	}
	pageSize := pageSizeOf(header)
	if missing := int64(binary.BigEndian.Uint32(header[pagesAt:]))*pageSize - size; missing > 0 && missing < pageSize {
		return fmt.Errorf("%w: the file is %d bytes shorter than its header says", drivers.ErrCorrupt, missing)
	}
	return nil
}

// pageSizeOf returns the page size in a header. The largest size does not fit into the field, so SQLite writes it as 1.
func pageSizeOf(header []byte) int64 {
	if size := int64(binary.BigEndian.Uint16(header[16:])); size != 1 {
		return size
	}
	return maxPageSize
}

// isBolt reports whether a header is that of a bbolt file. Of all foreign files, that is the one most likely to be put in a log's place.
func isBolt(header []byte) bool {
	return len(header) >= 20 && string(header[16:20]) == "\xed\xda\x0c\xed"
}

// recoverFiles lets SQLite recover a database that was not closed. SQLite rolls back the journal of an interrupted save, or applies
// the -wal file that an older Keelson version left behind. Afterwards the database file holds the whole log.
func (l *Log) recoverFiles() error {
	if name, err := findJournalOrWAL(l.opts.Path); name == "" {
		return err
	}
	if err := removeEmptyJournal(l.opts.Path + "-journal"); err != nil {
		return err
	}
	if err := disk.SyncBy(l.opts.Path, l.replay); err != nil {
		return err
	}
	// Remove the journal. SQLite leaves it in place if there is nothing to roll back.
	if err := disk.RemoveFile(l.opts.Path + "-journal"); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	// The removal of the -journal and -wal files must be durable before anything else is written.
	return disk.SyncStrictly(filepath.Dir(l.opts.Path))
}

// replay makes SQLite write the journal or the -wal file into the database, and sync it.
func (l *Log) replay() error {
	c, err := connect(connOptions{path: l.opts.Path, cache: l.opts.WriterCache, vfs: l.opts.vfs})
	if err != nil {
		return err
	}
	if err := l.checkpointWAL(c); err != nil {
		if l.mustStayOpen(explainRefusal(err)) {
			return err // leave the connection open, because closing it would change the database; see Open
		}
		return errors.Join(err, c.close())
	}
	return c.close()
}

// removeEmptyJournal removes a journal that has no pages to restore. If its first header were valid, SQLite would still truncate the
// database. A power cut could then destroy the last block, and no journal would have its pages.
func removeEmptyJournal(path string) error {
	if u, err := readUndo(path); err != nil || u.saves > 0 {
		return err
	}
	if err := disk.RemoveFile(path); !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return nil
}

// rollBack undoes an interrupted save before a ReadOnly open. Otherwise SQLite cannot read the database.
func rollBack(o Options) error {
	hot, err := isHot(o.Path + "-journal")
	if err != nil || !hot {
		return err
	}
	o.ReadOnly = false
	l := &Log{opts: o}
	if l.file, err = lockFile(o.Path, false); err == nil {
		if err = checkFiles(l.file); err == nil {
			err = l.recoverFiles()
		}
		err = errors.Join(err, disk.Locked{File: l.file}.Close())
	}
	err = explainRefusal(err)
	if err == nil || errors.Is(err, drivers.ErrLocked) || errors.Is(err, drivers.ErrCorrupt) || errors.Is(err, drivers.ErrForeign) {
		return err
	}
	return fmt.Errorf("%w: writing the file was broken off, and its -journal has to be rolled back: start the server once, or copy both files to a directory that you can write: %w", drivers.ErrReadOnly, err)
}

// isHot reports whether there is a journal with something to roll back.
func isHot(path string) (bool, error) {
	f, err := os.Open(path)
	if errors.Is(err, fs.ErrNotExist) {
		return false, nil
	}
	if err != nil {
		return false, err
	}
	var first [1]byte
	n, _ := f.ReadAt(first[:], 0)
	return n > 0 && first[0] != 0, f.Close()
}

// checkpointWAL copies a -wal file into the database, after checking that the database is readable.
func (l *Log) checkpointWAL(c *conn) error {
	if err := checkSchema(c); err != nil {
		return err
	}
	if _, err := readState(c); err != nil {
		return err
	}
	row, err := c.get("PRAGMA wal_checkpoint(TRUNCATE)", 3)
	if err == nil && asInt(row[0]) != 0 {
		err = errors.New("the write-ahead log could not be copied into the database: something else reads the file")
	}
	return err
}

// findJournalOrWAL returns the path of the database's -wal or -journal file, or "" if neither exists.
func findJournalOrWAL(path string) (string, error) {
	for _, suffix := range [...]string{"-wal", "-journal"} {
		if _, err := os.Lstat(path + suffix); err == nil {
			return path + suffix, nil
		} else if !errors.Is(err, fs.ErrNotExist) {
			return "", err
		}
	}
	return "", nil
}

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

var errMixed error = asDamage{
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

package sqlite

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/syncdir"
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
	return syncdir.Strict(filepath.Dir(l.opts.Path))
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

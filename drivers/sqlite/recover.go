package sqlite

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/syncdir"
)

// recoverFiles has SQLite take in what lies beside a database that was not closed: the journal of a save that was broken off, which
// it rolls back, or a write-ahead log, as an older Keelson leaves it. Afterwards the file alone is the log.
func (l *Log) recoverFiles() error {
	if name, err := beside(l.opts.Path); name == "" {
		return err
	}
	c, err := connect(connOptions{path: l.opts.Path, cache: l.opts.WriterCache, vfs: l.opts.vfs})
	if err != nil {
		return err
	}
	if err := l.takeIn(c); err != nil {
		if l.damagedOrForeign(classify(err)) {
			return err // and the connection stays open: see Open
		}
		return errors.Join(err, c.close())
	}
	if err := c.close(); err != nil {
		return err
	}
	// A journal of nothing, as SQLite leaves it where it is no journal for it.
	if err := os.Remove(l.opts.Path + "-journal"); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	// What is gone is gone before anything else is written.
	return syncdir.Strict(filepath.Dir(l.opts.Path))
}

// rollBack undoes a save that was broken off, for an inspection: SQLite reads no such database before that.
func rollBack(o Options) error {
	hot, err := isHot(o.Path + "-journal")
	if err != nil || !hot {
		return err
	}
	o.ReadOnly = false
	l := &Log{opts: o}
	if l.file, err = lockFile(o.Path, false); err == nil {
		if err = checkHeader(l.file); err == nil {
			err = checkStamps(l.file)
		}
		if err == nil {
			err = l.recoverFiles()
		}
		err = errors.Join(err, l.file.Close())
	}
	if err = classify(err); err != nil && !errors.Is(err, drivers.ErrLocked) && !errors.Is(err, errMixed) {
		err = fmt.Errorf("%w: writing the file was broken off, and its -journal has to be rolled back: start the server once, or copy both files to a directory that you can write: %w", drivers.ErrReadOnly, err)
	}
	return err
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

// takeIn copies the write-ahead log into the database, if that can be read.
func (l *Log) takeIn(c *conn) error {
	if err := checkSchema(c); err != nil {
		return err
	}
	if err := l.readState(c); err != nil {
		return err
	}
	l.state.Store(nil) // the log is not open yet
	row, err := c.get("PRAGMA wal_checkpoint(TRUNCATE)", 3)
	if err == nil && asInt(row[0]) != 0 {
		err = errors.New("the write-ahead log could not be copied into the database: something else reads the file")
	}
	return err
}

// beside returns the path of the -wal or -journal that lies beside a database, "" if there is none.
func beside(path string) (string, error) {
	for _, suffix := range [...]string{"-wal", "-journal"} {
		if _, err := os.Lstat(path + suffix); err == nil {
			return path + suffix, nil
		} else if !errors.Is(err, fs.ErrNotExist) {
			return "", err
		}
	}
	return "", nil
}

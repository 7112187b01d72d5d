package sqlite

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"syscall"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/owner"
	"github.com/keelson-io/keelson/internal/base/syncdir"
)

// create creates an empty log. It does nothing if the path exists.
//
// The file is built under a temporary name, and then moved to the path. So even a crash never leaves a partial database
// there. The move never replaces a file, so two racing processes end up with the same file.
func create(o Options) error {
	if _, err := os.Lstat(o.Path); !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	if err := noLeftovers(o.Path); err != nil {
		return err
	}
	tmp, err := owner.CreateTemp(filepath.Dir(o.Path), filepath.Base(o.Path)+tmpInfix+"*")
	if err != nil {
		if errors.Is(err, fs.ErrPermission) || errors.Is(err, syscall.EROFS) {
			return fmt.Errorf("%w: the directory %s must be writable: %w", drivers.ErrReadOnly, filepath.Dir(o.Path), err)
		}
		return err
	}
	defer os.Remove(tmp.Name())
	if err := tmp.Close(); err != nil {
		return err
	}
	if err := makeLog(tmp.Name(), o); err != nil {
		return err
	}
	if err := syncdir.Strict(tmp.Name()); err != nil {
		return err
	}
	if err := syncdir.RenameNoReplace(tmp.Name(), o.Path); err != nil {
		// Another process may have been faster. It may even have removed the temporary file (see removeLeftovers).
		if _, missing := os.Lstat(o.Path); missing != nil {
			return err
		}
	}
	return syncdir.Strict(filepath.Dir(o.Path))
}

// tmpInfix is part of the temporary name under which a new log file is built.
const tmpInfix = ".new-"

// noLeftovers returns an error if a -wal or -journal file exists without its database. If a new database were created there, SQLite
// would delete the leftover file, or even replay it.
func noLeftovers(path string) error {
	name, err := findJournalOrWAL(path)
	if name != "" {
		return fmt.Errorf("%s exists and may hold commits, but %s is missing: put the database back, or move the other file away to begin an empty log", name, path)
	}
	return err
}

// makeLog turns an empty file into a log.
func makeLog(path string, o Options) error {
	c, err := connect(connOptions{path: path, cache: 1 << 20, vfs: o.vfs})
	if err != nil {
		return err
	}
	if err = initialise(c, o); err == nil {
		// Switch to WAL mode last, so that the application ID is in the database file and not in its WAL.
		err = c.exec("PRAGMA journal_mode=WAL")
	}
	return errors.Join(err, c.close())
}

// initialise writes the schema into an empty database.
func initialise(c *conn, o Options) error {
	if err := c.exec(fmt.Sprintf("PRAGMA page_size=%d; PRAGMA auto_vacuum=INCREMENTAL", o.PageSize)); err != nil {
		return err
	}
	return migrate(c)
}

// removeLeftovers deletes the temporary files that remain after a crash during the creation of a log. The caller has locked
// the database, so the database exists. If another process is still trying to create it, that process cannot succeed, and its temporary
// file may be deleted too.
func removeLeftovers(path string) {
	dir, prefix := filepath.Dir(path), filepath.Base(path)+tmpInfix
	entries, _ := os.ReadDir(dir) // if this or a removal fails, the next Open tries again
	for _, e := range entries {
		if strings.HasPrefix(e.Name(), prefix) {
			_ = os.Remove(filepath.Join(dir, e.Name()))
		}
	}
}

// headerBytes is the size of SQLite's header, at the start of page 1.
const headerBytes = 100

func isSQLite(header []byte) bool {
	return len(header) == headerBytes && string(header[:16]) == "SQLite format 3\x00"
}

func readHeader(f *os.File) ([]byte, error) {
	header := make([]byte, headerBytes)
	n, err := f.ReadAt(header, 0)
	if err != nil && !errors.Is(err, io.EOF) {
		return nil, err
	}
	return header[:n], nil
}

// checkHeader returns ErrForeign unless the header is that of a Keelson log. It must run before SQLite opens the file, because SQLite
// might recover or checkpoint a foreign database.
func checkHeader(header []byte, path string) error {
	switch {
	case len(header) == 0:
		return fmt.Errorf("%w: %s is empty: it was cut off, or another program created it. Remove it to begin an empty log. %s", drivers.ErrForeign, path, damagedHeader)
	case !isSQLite(header):
		return fmt.Errorf("%w: %s is not an SQLite database. Nothing was changed; give another path. %s", drivers.ErrForeign, path, damagedHeader)
	case binary.BigEndian.Uint32(header[68:]) != applicationID:
		return fmt.Errorf("%w: %s is another program's SQLite database. Nothing was changed; give another path. %s", drivers.ErrForeign, path, damagedHeader)
	case header[18] != 2 || header[19] != 2:
		return fmt.Errorf("%w: %s is not in WAL mode: another program has changed it, or it is an incomplete copy. %s", drivers.ErrForeign, path, damagedHeader)
	}
	return nil
}

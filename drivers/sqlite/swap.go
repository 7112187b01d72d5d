package sqlite

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/syncdir"
)

// Swap replaces the closed log at path with the finished copy at copyPath, which must be in the same directory. After a crash or an
// error, path holds either the whole old log or the whole new one. See "A copy in place of the log" in DESIGN.md.
//
// Swap returns ErrLocked if either file is open, and ErrForeign if the copy is unfinished. Swap also fails if either file has a -wal
// or -journal file beside it. Such a file shows that the database was not closed cleanly.
func Swap(path, copyPath string) error {
	if err := swap(path, copyPath); err != nil {
		return fmt.Errorf("put %s in place of the log %s: %w", copyPath, path, classify(err))
	}
	return nil
}

func swap(path, copyPath string) (err error) {
	// Resolve a symbolic link first, because SQLite keeps the journal next to the link's target.
	o := Options{Path: path}
	if err := o.followLink(); err != nil {
		return err
	}
	path = o.Path
	if err := sameDir(path, copyPath); err != nil {
		return err
	}
	// Keep both files locked, so that no process opens one during the swap.
	old, err := lockFile(path, false)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, old.Close()) }()
	if err := cmp.Or(samePath(old, path), checkComplete(old, path)); err != nil {
		return err
	}
	f, err := lockFile(copyPath, false)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, f.Close()) }()
	if header, err := readHeader(f); err == nil && checkHeader(header, copyPath) != nil {
		return fmt.Errorf("%w: %s is not a finished copy. %s", drivers.ErrForeign, copyPath, copyAgain)
	}
	if err := checkComplete(f, copyPath); err != nil {
		return err
	}
	if err := syncdir.Strict(copyPath); err != nil {
		return err
	}
	dir := filepath.Dir(path)
	// The removal of the old file's journal must be durable before the rename. Otherwise a power cut could bring that journal back, and
	// SQLite would roll it back into the copy.
	if err := syncdir.Strict(dir); err != nil {
		return err
	}
	if err := disk.RenameFile(copyPath, path); err != nil {
		return err
	}
	// Make the rename durable. If this sync fails, the next Open syncs the directory before it creates a journal.
	return syncdir.Strict(dir)
}

func sameDir(path, copyPath string) error {
	a, err := os.Stat(filepath.Dir(path))
	if err != nil {
		return err
	}
	b, err := os.Stat(filepath.Dir(copyPath))
	if err != nil {
		return err
	}
	if !os.SameFile(a, b) {
		return errors.New("they are not in the same directory")
	}
	info, err := os.Lstat(copyPath)
	if err != nil {
		return err
	}
	if !info.Mode().IsRegular() {
		return fmt.Errorf("%w: %s is not a file", drivers.ErrForeign, copyPath)
	}
	return nil
}

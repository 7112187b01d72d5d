package sqlite

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/internal/integrity"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/owner"
)

const (
	// copyBytes is the amount of row data, in bytes, that a Copy writes per transaction.
	copyBytes = 1 << 20
	// copySync is the amount of row data, in bytes, that a Copy writes between two syncs. Syncing regularly keeps the final sync short.
	copySync = 32 << 20
	// copyAgain is the remedy for a copy that turns out to be damaged.
	copyAgain = "Make the copy again. If that fails too, run keelson check on its source"
)

// Copy builds a new log file from the rows of another log. Only Finish sets WAL mode in the file's header, and Open requires that
// mode. So Open refuses an unfinished copy with ErrForeign. A Copy is not safe for concurrent use.
//
// The file has no journal: each page is written once, and an interrupted copy is discarded.
type Copy struct {
	path     string
	file     *os.File // holds the flock
	conn     *conn
	inserter inserter
	written  *integrity.LedgerBuilder // the positions of all rows

	last     int64   // the position of the last row written
	hole     int64   // the highest position that is missing before the last row
	batch    closing // the batch metadata in the last row; zero if that row does not end a batch
	pending  int     // bytes in the open transaction
	unsynced int     // bytes since the last sync
	err      error   // the first error; only Abort works after it
	ended    bool    // Finish has succeeded, or Abort was called
}

// NewCopy starts a copy at path, ignoring opts.Path and opts.ReadOnly. If a file exists at that path, NewCopy treats it as an
// abandoned copy and removes it, as RemoveCopy does. NewCopy returns ErrLocked if that file is open.
func NewCopy(path string, opts Options) (*Copy, error) {
	c, err := newCopy(path, opts)
	if err != nil {
		return nil, fmt.Errorf("make a copy at %s: %w", path, classify(err))
	}
	return c, nil
}

func newCopy(path string, opts Options) (*Copy, error) {
	opts.Path = path
	opts = opts.withDefaults()
	if err := opts.validate(); err != nil {
		return nil, err
	}
	if err := removeCopy(path); err != nil {
		return nil, err
	}
	f, err := owner.OpenFile(path, os.O_CREATE|os.O_EXCL|os.O_RDWR, 0o600)
	if err != nil {
		return nil, err
	}
	if err := f.Close(); err != nil {
		return nil, err
	}
	c := &Copy{path: path, written: new(integrity.LedgerBuilder)}
	if c.file, err = lockFile(path, false); err != nil {
		return nil, err // another copy now owns the path, so do not remove it
	}
	if err := c.open(opts); err != nil {
		return nil, errors.Join(err, c.Abort())
	}
	return c, nil
}

func (c *Copy) open(opts Options) error {
	var err error
	if c.conn, err = connect(connOptions{path: c.path, cache: opts.WriterCache, vfs: opts.vfs}); err != nil {
		return err
	}
	if err := c.conn.exec("PRAGMA journal_mode=OFF; PRAGMA synchronous=OFF"); err != nil {
		return err
	}
	if err := initialise(c.conn, opts); err != nil {
		return err
	}
	return c.inserter.prepare(c.conn)
}

// RemoveCopy removes a finished or unfinished copy, if it exists, with its -wal, -journal and -shm files. RemoveCopy returns ErrLocked
// if the copy is open.
func RemoveCopy(path string) error {
	if err := removeCopy(path); err != nil {
		return fmt.Errorf("remove the copy %s: %w", path, classify(err))
	}
	return nil
}

func removeCopy(path string) error {
	info, err := os.Lstat(path)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return removeAll(path)
	case err != nil:
		return err
	case !info.Mode().IsRegular():
		return fmt.Errorf("%w: it is not a file", drivers.ErrForeign)
	}
	f, err := lockFile(path, false)
	if err != nil {
		return err
	}
	return errors.Join(removeAll(path), f.Close())
}

// removeAll removes a database's auxiliary files, and then the database.
func removeAll(path string) error {
	for _, suffix := range [...]string{"-wal", "-journal", "-shm", ""} {
		if err := os.Remove(path + suffix); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return err
		}
	}
	return nil
}

// Write adds rows, and does not keep their bytes. Positions must ascend across all calls. A row must match its checksums, except for
// a value that is marked as Damaged. A row without checksums gets them. After an error, call Abort.
func (c *Copy) Write(rows []Row) error {
	if err := c.usable(); err != nil {
		return fmt.Errorf("write to the copy %s: %w", c.path, err)
	}
	for i := range rows {
		if c.err = c.write(rows[i]); c.err != nil {
			c.err = fmt.Errorf("position %d: %w", rows[i].Position, c.err)
			break
		}
	}
	if c.err == nil {
		c.err = c.inserter.flush()
	}
	if c.err != nil {
		return fmt.Errorf("write to the copy %s: %w", c.path, advise(c.err, copyAgain))
	}
	return nil
}

func (c *Copy) usable() error {
	if c.conn == nil {
		return drivers.ErrClosed
	}
	return c.err
}

func (c *Copy) write(r Row) error {
	switch {
	case r.Position <= c.last:
		return fmt.Errorf("it does not ascend from %d", c.last)
	case len(r.Meta) == 0:
		return errors.New("the row has no meta")
	case !r.metaIntact(), r.Damaged && !r.Checked, !r.Damaged && !r.valueIntact():
		return badRow(r.Position)
	}
	r.seal()
	var batch closing
	if r.Closing != nil {
		var err error
		if batch, err = decodeClosing(r.Closing); err != nil {
			return err
		}
	}
	if c.pending == 0 {
		if err := c.conn.exec("BEGIN"); err != nil {
			return err
		}
	}
	if err := c.inserter.put(r); err != nil {
		return err
	}
	c.written.Add(r.Position)
	if r.Position > c.last+1 {
		c.hole = r.Position - 1
	}
	c.last, c.batch = r.Position, batch
	if c.pending += len(r.Meta) + len(r.Value) + rowOverhead; c.pending < copyBytes {
		return nil
	}
	return c.commit()
}

// commit ends the open transaction, if there is one.
func (c *Copy) commit() error {
	if err := c.inserter.flush(); err != nil {
		return err
	}
	if c.pending == 0 {
		return nil
	}
	if err := c.conn.exec("COMMIT"); err != nil {
		return err
	}
	c.unsynced += c.pending
	c.pending = 0
	if c.unsynced < copySync {
		return nil
	}
	c.unsynced = 0
	return disk.SyncFile(c.file)
}

// Finish turns the copy into a log: a single file, closed and durable. The parameter "end" must match the last row written. The
// parameter "scrubbed" is the source log's scrub mark, which the caller must read after it has read all rows. Finish fails if a row
// above the scrub mark is missing, or if the last row was scrubbed meanwhile. After an error, call Abort.
func (c *Copy) Finish(scrubbed int64, end drivers.End) error {
	err := c.usable()
	if err == nil {
		err = c.finish(scrubbed, end)
		c.err = err
	}
	if err != nil {
		return fmt.Errorf("finish the copy %s: %w", c.path, advise(err, copyAgain))
	}
	c.ended = true
	if err := (disk.Locked{File: c.file}).Close(); err != nil {
		return fmt.Errorf("finish the copy %s: %w", c.path, err)
	}
	return nil
}

func (c *Copy) finish(scrubbed int64, end drivers.End) error {
	if err := c.check(scrubbed, end); err != nil {
		return err
	}
	if err := c.commit(); err != nil {
		return err
	}
	if err := c.writeHead(scrubbed, end); err != nil {
		return err
	}
	now, err := readState(c.conn)
	if err != nil {
		return err
	}
	if now.End != end {
		return fmt.Errorf("%w: it ends at %d and should end at %d", drivers.ErrCorrupt, now.Position, end.Position)
	}
	// All rows must be durable before the header marks the file as a log.
	if err := disk.SyncFile(c.file); err != nil {
		return err
	}
	if err := c.conn.exec("PRAGMA journal_mode=WAL"); err != nil {
		return err
	}
	err = c.conn.close()
	c.conn = nil
	if err != nil {
		return err
	}
	if err := disk.SyncFile(c.file); err != nil {
		return err
	}
	if err := checkComplete(c.file, c.path); err != nil {
		return err
	}
	return disk.SyncStrictly(filepath.Dir(c.path))
}

func (c *Copy) writeHead(scrubbed int64, end drivers.End) error {
	if err := c.conn.exec("BEGIN"); err != nil {
		return err
	}
	h := head{scrubbed: scrubbed, ledger: c.written.Ledger(scrubbed), reached: end.Position}
	if err := h.write(c.conn, h.ledger.Pages()); err != nil {
		return err
	}
	return c.conn.exec("COMMIT")
}

// check compares the written rows with the expected bounds.
func (c *Copy) check(scrubbed int64, end drivers.End) error {
	switch {
	case end != drivers.End{Position: c.last, Batch: c.batch.id}:
		return fmt.Errorf("its last row is at %d and ends batch %x, but the log's end is at %d with batch %x", c.last, c.batch.id, end.Position, end.Batch)
	case scrubbed < 0 || scrubbed > 0 && scrubbed >= end.Position:
		return fmt.Errorf("it ends at %d and cannot be scrubbed up to %d", end.Position, scrubbed)
	case c.hole > scrubbed:
		return missing(c.hole, c.hole)
	}
	return nil
}

// checkComplete checks that the file is a log, and that no -wal or -journal file lies beside the log.
func checkComplete(f *os.File, path string) error {
	header, err := readHeader(f)
	if err != nil {
		return err
	}
	if err := checkHeader(header, f.Name()); err != nil {
		return err
	}
	name, err := findJournalOrWAL(path)
	if name != "" {
		return fmt.Errorf("%s exists and may hold commits: open the log and close it to include them", name)
	}
	return err
}

// Abort removes the copy. Abort does nothing after a successful Finish or an earlier Abort.
func (c *Copy) Abort() error {
	if c.ended {
		return nil
	}
	c.ended = true
	var errs []error
	if c.conn != nil {
		errs = append(errs, c.conn.close())
		c.conn = nil
	}
	// Remove the file before unlocking it. Once the file is unlocked, the path could belong to another copy.
	errs = append(errs, removeAll(c.path), disk.Locked{File: c.file}.Close())
	if err := errors.Join(errs...); err != nil {
		return fmt.Errorf("remove the copy %s: %w", c.path, classify(err))
	}
	return nil
}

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
	if err := disk.SyncStrictly(copyPath); err != nil {
		return err
	}
	dir := filepath.Dir(path)
	// The removal of the old file's journal must be durable before the rename. Otherwise a power cut could bring that journal back, and
	// SQLite would roll it back into the copy.
	if err := disk.SyncStrictly(dir); err != nil {
		return err
	}
	if err := disk.RenameFile(copyPath, path); err != nil {
		return err
	}
	// Make the rename durable. If this sync fails, the next Open syncs the directory before it creates a journal.
	return disk.SyncStrictly(dir)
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

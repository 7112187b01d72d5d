package sqlite

import (
	"context"
	"database/sql/driver"
	"errors"
	"fmt"

	"github.com/keelson-io/keelson/drivers"
)

const (
	// These limits bound each transaction of Log.pack. An append waits for at most one such transaction.
	packBytes = 256 << 10
	packRows  = 2048
	// rowOverhead is the approximate size of a row without its meta and value.
	rowOverhead = 32
	// packGain decides whether a rewrite of rows is worth committing. The rewrite must free at least one page for every packGain
	// pages that it writes.
	packGain = 8
)

// Defragment implements drivers.Defragmenter. It repacks sparse pages, releases free pages, erases deleted bytes, and truncates the file.
// It works in short transactions, so appends and reads continue. See "Space" in DESIGN.md.
func (l *Log) Defragment(ctx context.Context) error {
	if l.opts.ReadOnly {
		return fmt.Errorf("defragment: %w: it was opened for inspection", drivers.ErrReadOnly)
	}
	// The second vacuum takes the pages that were freed meanwhile, which erase skips. A save truncates the file.
	for _, step := range []func(context.Context) error{l.pack, l.vacuum, l.erase, l.vacuum, l.Save} {
		if err := step(ctx); err != nil {
			return fmt.Errorf("defragment: %w", err)
		}
	}
	return nil
}

// vacuum counts the free pages once, and then releases that many. It does not keep going if concurrent scrubs free more pages.
func (l *Log) vacuum(ctx context.Context) error {
	total, inUse, err := l.Size(ctx)
	if err != nil {
		return err
	}
	for free := total - inUse; free > 0; free -= vacuumBytes {
		if err := l.vacuumSlice(ctx); err != nil {
			return err
		}
	}
	return nil
}

// pack rewrites the rows of sparse pages. Scrubbing leaves leaf pages up to two thirds empty. Deleting the rows and inserting
// them again in order fills the pages.
func (l *Log) pack(ctx context.Context) error {
	for after := int64(0); ; {
		r, err := l.nextRun(ctx, after)
		if err != nil || r.rows == 0 {
			return err
		}
		if l.mayBeSparse(r) {
			if err := l.freeing(ctx, func() error { return l.packRun(ctx, r) }); err != nil {
				return err
			}
		}
		after = r.last
	}
}

// run is a range of rows: its first and last position, the number of rows, and their size.
type run struct{ first, last, rows, bytes int64 }

// selectSizes has the columns that run.add decodes. length() does not read the value.
const selectSizes = "SELECT position, length(meta) + length(value) FROM log"

// add adds a row. It returns errStop when the run is full.
func (r *run) add(row []driver.Value) error {
	r.last = asInt(row[0])
	if r.rows++; r.rows == 1 {
		r.first = r.last
	}
	if r.bytes += asInt(row[1]) + rowOverhead; r.full() {
		return errStop
	}
	return nil
}

func (r *run) full() bool { return r.bytes >= packBytes || r.rows >= packRows }

// nextRun returns the next range of rows after the given position. It stops at the scrub mark: no rows are missing above the mark, so
// the pages there are already full.
func (l *Log) nextRun(ctx context.Context, after int64) (run, error) {
	var n run
	err := l.read(ctx, func(r *reader) error {
		return r.sizes.query(n.add, after, l.state.Load().scrubbed)
	})
	return n, err
}

// mayBeSparse reports whether rewriting the rows of r may free pages. It returns false if r has no gaps, because its pages are already
// full. It also returns false if the rows are large on average, because a large row fills most of its pages by itself.
func (l *Log) mayBeSparse(r run) bool {
	return r.last-r.first+1 > r.rows && r.bytes/r.rows < packGain*l.saver.pageSize/2
}

// packRun deletes and reinserts a range of rows. It rolls back if too few pages were freed. A rollback writes nothing to disk.
func (l *Log) packRun(ctx context.Context, r run) error {
	if err := l.lockWriter(ctx); err != nil {
		return err
	}
	defer l.unlockWriter()
	if err := l.writable(); err != nil {
		return fmt.Errorf("rewrite rows: %w", err)
	}
	gained, written, err := l.writer.pack(l.state.Load(), r)
	if err != nil {
		return fmt.Errorf("rewrite rows %d to %d: %w", r.first, r.last, l.explain(errors.Join(err, l.abandon())))
	}
	if gained <= 0 || gained*packGain < written/l.saver.pageSize {
		return l.abandon()
	}
	if err := l.commit(); err != nil {
		return fmt.Errorf("rewrite rows %d to %d: %w", r.first, r.last, l.explain(err))
	}
	l.saver.afterCommit()
	return nil
}

// pack begins a transaction and rewrites the rows of r. The results are the numbers of freed pages and of inserted bytes.
func (w *writer) pack(s *state, r run) (gained, written int64, err error) {
	if err := w.beginClean(); err != nil {
		return 0, 0, err
	}
	before, err := w.pagesInUse()
	if err != nil {
		return 0, 0, err
	}
	if written, err = w.rewrite(s, r.first, r.last); err != nil {
		return 0, 0, err
	}
	after, err := w.pagesInUse()
	return before - after, written, err
}

// rewrite deletes the rows from first to last, and inserts them again with checksums. It returns the number of inserted bytes. A damaged
// value stays damaged, and any other damage is an error.
func (w *writer) rewrite(s *state, first, last int64) (written int64, err error) {
	var rows []Row
	covered := first - 1
	err = w.rows.query(func(columns []driver.Value) error {
		row, ok := rowOf(columns, s.unchecked)
		switch {
		case row.Position > s.next(covered):
			return errStop
		case !s.allows(row.Position):
			return nil
		case !ok || row.Position <= covered:
			return badRow(row.Position)
		case row.Damaged && !row.Checked: // the rewrite would give the damaged value a valid checksum
			return badRow(row.Position)
		}
		row.Value, _ = columns[4].([]byte) // keep the damaged bytes, because a repair may find the flipped bit
		row.seal()
		rows, covered = append(rows, row), row.Position
		return nil
	}, covered, last)
	if err != nil {
		return 0, err
	}
	if next := s.next(covered); next <= last {
		return 0, missing(next, next)
	}
	if err := w.deleteRange.run(first, last); err != nil {
		return 0, err
	}
	for _, row := range rows {
		if err := w.inserter.put(row); err != nil {
			return 0, err
		}
		written += int64(len(row.Meta) + len(row.Value) + rowOverhead)
	}
	return written, w.inserter.flush()
}

// pagesInUse returns the number of pages in use, including the changes of the open transaction.
func (w *writer) pagesInUse() (int64, error) {
	ok, err := w.pages.queryRow()
	if err != nil {
		return 0, err
	}
	if !ok {
		return 0, errors.New("the pages could not be counted")
	}
	return asInt(w.pages.row[0]), nil
}

package sqlite

import (
	"context"
	"errors"
	"fmt"
	"math"
	"strings"

	"github.com/keelson-io/keelson/drivers"
)

// writer is the only connection that writes. The caller must hold Log.token.
type writer struct {
	conn *conn

	begin, commit *stmt
	inserter      inserter

	deleteOne, deleteRange *stmt
	// Defragment runs these two queries. The first reads a range of rows, and the second counts the pages in use.
	rows, pages *stmt
	// These are wal_checkpoint pragmas. The first runs a checkpoint. The second runs a checkpoint and frees the WAL's memory.
	checkpoint, truncate *stmt

	cache int64 // the present limit of the page cache, in bytes
}

// appendCache is the size of the writer's page cache during appends. It is small, because appends never revisit a full page. Vacuuming
// needs a larger cache to search the free list.
const appendCache = 256 << 10

func (w *writer) limitCache(bytes int64) error {
	if w.cache == bytes {
		return nil
	}
	w.cache = bytes
	return w.conn.exec(fmt.Sprintf("PRAGMA cache_size=-%d", bytes/1024))
}

func (w *writer) prepare() error {
	err := w.conn.prepareAll([]statement{
		{&w.begin, 0, "BEGIN IMMEDIATE"},
		{&w.commit, 0, "COMMIT"},
		// The two DELETE statements and the query w.rows below use the primary key.
		{&w.deleteOne, 0, "DELETE FROM log WHERE position = ?1"},
		{&w.deleteRange, 0, "DELETE FROM log WHERE position BETWEEN ?1 AND ?2"},
	})
	if err != nil {
		return err
	}
	if err := w.inserter.prepare(w.conn); err != nil {
		return err
	}
	return w.conn.prepareAll([]statement{
		{&w.rows, 5, selectRow + inRange},
		{&w.checkpoint, 3, "PRAGMA wal_checkpoint(PASSIVE)"},
		{&w.truncate, 3, "PRAGMA wal_checkpoint(TRUNCATE)"},
		{&w.pages, 1, "SELECT page_count - freelist_count FROM pragma_page_count, pragma_freelist_count"},
	})
}

// Append implements drivers.Log.
func (l *Log) Append(ctx context.Context, after drivers.End, batch *drivers.Batch) error {
	return l.AppendAll(ctx, after, []Marked{{Batch: batch}})
}

// AppendAll is like Append, but appends several batches atomically.
func (l *Log) AppendAll(ctx context.Context, after drivers.End, batches []Marked) error {
	if err := validate(batches); err != nil {
		return fmt.Errorf("append: %w", err)
	}
	if err := l.lockWriter(ctx); err != nil {
		return fmt.Errorf("append: %w", err)
	}
	defer l.unlockWriter()
	if err := l.writable(); err != nil {
		return fmt.Errorf("append: %w", err)
	}
	if end := l.state.Load().End; end != after {
		return fmt.Errorf("append after %d: %w: it is at %d", after.Position, drivers.ErrConflict, end.Position)
	}
	if err := l.appendLocked(after, batches); err != nil {
		return fmt.Errorf("append after %d: %w", after.Position, l.explain(err))
	}
	return nil
}

// writable returns an error if nothing can be committed now. The caller must hold Log.token.
func (l *Log) writable() error {
	if l.unresolved.Load() {
		return drivers.ErrUnresolved
	}
	return l.saver.ensureRoom()
}

func validate(batches []Marked) error {
	if len(batches) == 0 {
		return errors.New("there is no batch")
	}
	for _, m := range batches {
		if err := m.Batch.Validate(); err != nil {
			return err
		}
	}
	return nil
}

func (l *Log) appendLocked(after drivers.End, batches []Marked) error {
	if err := l.writer.limitCache(min(appendCache, l.opts.WriterCache)); err != nil {
		return err
	}
	last, err := l.writer.insert(after.Position, batches)
	if err != nil {
		// Roll back. The append has certainly failed, because nothing can become durable before COMMIT.
		if isConstraint(err) {
			err = fmt.Errorf("%w: another process has written to the file: %w", drivers.ErrConflict, err)
		}
		return errors.Join(err, l.abandon())
	}
	if err := l.commit(); err != nil {
		return err
	}
	if !l.opts.Lazy {
		if err := l.saver.save(); err != nil {
			return l.undoAppend(after.Position, err)
		}
	}
	l.advance(last)
	l.saver.afterCommit()
	return nil
}

// undoAppend deletes the rows after the given position, because saving them to disk failed. The rows are deleted only in memory. If the
// process crashes, the journal undoes the partial save on disk.
func (l *Log) undoAppend(after int64, why error) error {
	if errors.Is(why, errUndecided) {
		return l.markUncertain(why)
	}
	err := l.writer.beginClean()
	if err == nil {
		err = l.writer.deleteRange.run(after+1, int64(math.MaxInt64))
	}
	if err == nil {
		err = l.commit()
	}
	if err != nil {
		return l.markUncertain(errors.Join(why, err, l.abandon()))
	}
	l.saver.afterCommit()
	return why
}

// advance makes the log's new end visible to readers, and wakes Follow.
func (l *Log) advance(last markedEnd) {
	s := *l.state.Load()
	s.markedEnd = last
	l.state.Store(&s)
	l.wake.All()
}

// insert begins a transaction, inserts the batches, and returns the new end.
func (w *writer) insert(after int64, batches []Marked) (markedEnd, error) {
	if err := w.beginClean(); err != nil {
		return markedEnd{}, err
	}
	position := after
	for i := range batches {
		n := len(batches[i].Batch.Entries)
		for j := range n {
			if err := w.inserter.put(batches[i].row(position, j)); err != nil {
				return markedEnd{}, err
			}
		}
		position += int64(n)
	}
	last := batches[len(batches)-1]
	end := drivers.End{Position: position, Batch: last.Batch.ID}
	return markedEnd{End: end, mark: last.Mark}, w.inserter.flush()
}

// beginClean begins a transaction. If an earlier rollback failed, beginClean retries the rollback first.
func (w *writer) beginClean() error {
	if err := w.conn.rollback(); err != nil {
		return err
	}
	return w.begin.run()
}

func (l *Log) abandon() error {
	return l.writer.conn.rollback()
}

// inserter inserts rows in its connection's current transaction. It buffers rows and inserts several with one statement, which is
// cheaper than one statement for each row.
type inserter struct {
	conn  *conn
	stmts [len(insertRows)]*stmt

	// pending holds at most insertRows[0] buffered rows, and the field "bytes" is their total size. An error empties the buffer.
	pending []Row
	bytes   int
	// columns has room for the column "batch" of each row of a statement.
	columns [insertMost][sumsBytes + markedSize]byte
}

const insertMost = 16

// insertRows[i] is the number of rows that inserter.stmts[i] inserts.
var insertRows = [...]int{insertMost, 4, 1}

const (
	rowColumns = 5
	// insertBytes limits the bytes that one prepared statement inserts, because a statement keeps a copy of its parameters after it has
	// run. A row above this limit gets a temporary statement.
	insertBytes = 256 << 10
)

func insertSQL(n int) string {
	return "INSERT INTO log (position, kind, batch, meta, value) VALUES (?, ?, ?, ?, ?)" + strings.Repeat(", (?, ?, ?, ?, ?)", n-1)
}

func (in *inserter) prepare(c *conn) error {
	in.conn = c
	for i, n := range insertRows {
		var err error
		if in.stmts[i], err = c.prepare(insertSQL(n), 0); err != nil {
			return err
		}
	}
	return nil
}

// put adds a row. The caller must not change the row's bytes until the next flush.
func (in *inserter) put(r Row) error {
	size := len(r.Meta) + len(r.Value)
	if in.bytes+size > insertBytes {
		if err := in.flush(); err != nil {
			return err
		}
	}
	if size > insertBytes {
		return in.putLarge(&r)
	}
	in.pending = append(in.pending, r)
	in.bytes += size
	if len(in.pending) == insertRows[0] {
		return in.flush()
	}
	return nil
}

func (in *inserter) flush() error {
	defer func() {
		clear(in.pending)
		in.pending, in.bytes = in.pending[:0], 0
	}()
	rows := in.pending
	for i, n := range insertRows {
		for s := in.stmts[i]; len(rows) >= n; rows = rows[n:] {
			for j := range n {
				in.bind(s, j, &rows[j])
			}
			if err := s.run(); err != nil {
				return err
			}
		}
	}
	return nil
}

// putLarge inserts one row with a temporary statement, so that the statement's copy of the row is freed.
func (in *inserter) putLarge(r *Row) error {
	s, err := in.conn.prepareOnce(insertSQL(1), 0)
	if err != nil {
		return err
	}
	in.bind(s, 0, r)
	return errors.Join(s.run(), s.s.Close())
}

// bind sets the parameters of a statement's row i.
func (in *inserter) bind(s *stmt, i int, r *Row) {
	a := s.args[rowColumns*i:]
	a[0].Value, a[1].Value, a[2].Value, a[3].Value, a[4].Value = r.Position, int64(r.Kind), nil, r.Meta, notNil(r.Value)
	if column := r.appendBatchColumn(in.columns[i][:0]); len(column) > 0 {
		a[2].Value = column
	}
}

// notNil replaces nil with an empty slice, because the column must not be NULL.
func notNil(b []byte) []byte {
	if b == nil {
		return []byte{}
	}
	return b
}

// commit commits the writer's transaction to memory. On failure it rolls back.
func (l *Log) commit() error {
	err := l.writer.commit.run()
	if err == nil && !l.writer.conn.c.AutoCommit() {
		err = errors.New("the COMMIT has not ended the transaction")
	}
	if err != nil {
		return errors.Join(err, l.abandon())
	}
	return nil
}

// transact runs fn in a transaction, and commits to memory. The next save makes the change durable. The caller must hold Log.token.
func (l *Log) transact(fn func(*writer) error) error {
	if err := l.writable(); err != nil {
		return err
	}
	err := l.writer.beginClean()
	if err == nil {
		err = fn(l.writer)
	}
	if err != nil {
		return l.explain(errors.Join(err, l.abandon()))
	}
	if err := l.commit(); err != nil {
		return l.explain(err)
	}
	l.saver.afterCommit()
	return nil
}

// markUncertain records that a write is in memory, but may or may not be on disk. Further writes fail until Log.resolve has saved
// this write.
func (l *Log) markUncertain(why error) error {
	l.unresolved.Store(true)
	return fmt.Errorf("%w: %w", drivers.ErrUncertain, why)
}

// resolve saves an uncertain write, and publishes the resulting state.
func (l *Log) resolve(ctx context.Context) error {
	if err := l.lockWriter(ctx); err != nil {
		return err
	}
	defer l.unlockWriter()
	if !l.unresolved.Load() {
		return nil
	}
	if err := l.saver.save(); err != nil {
		return err
	}
	if err := l.readState(l.writer.conn); err != nil {
		return err
	}
	l.unresolved.Store(false)
	l.wake.All()
	return nil
}

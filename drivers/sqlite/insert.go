package sqlite

import (
	"errors"
	"strings"
)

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

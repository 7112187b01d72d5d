package postgres

import (
	"context"
	"errors"

	"github.com/jackc/pgx/v5/pgconn"
)

// Postgres notices some damage itself: a page that fails its checksum, or a missing part of a large value. It then fails the whole
// statement. The functions in this file read the values one by one, so that only the unreadable ones count as damaged.

// unreadable reports whether the database has refused to read damaged data.
func unreadable(err error) bool {
	return code(err) == codeDataCorrupted || code(err) == codeIndexCorrupted
}

// attempt calls read. If the database finds damage, attempt returns false, and a transaction that was open stays usable.
func attempt(ctx context.Context, c *pgconn.PgConn, read func() error) (ok bool, err error) {
	if !inTransaction(c) {
		if err = read(); !unreadable(err) {
			return err == nil, err
		}
		rollBack(ctx, c)
		return false, nil
	}
	if err := savepoint(ctx, c, "SAVEPOINT attempt"); err != nil {
		return false, err
	}
	switch err = read(); {
	case err == nil:
		return true, savepoint(ctx, c, "RELEASE attempt")
	case unreadable(err):
		return false, savepoint(ctx, c, "ROLLBACK TO attempt; RELEASE attempt")
	}
	return false, err
}

// inSnapshot calls fn in a transaction that sees one state of the log. If c is in a transaction already, that must be such a one.
func inSnapshot(ctx context.Context, c *pgconn.PgConn, fn func() error) error {
	if inTransaction(c) {
		return fn()
	}
	if err := run(ctx, c, beginReadSQL+"; "+tuneSQL); err != nil {
		return err
	}
	return errors.Join(fn(), run(ctx, c, endReadSQL))
}

// singlyRows is how many rows Log.readSlice returns if it has to read their values one by one.
const singlyRows = 100

// readSlice reads the rows of sliceSQL after a position, and a view. The statements of q run first.
func (l *Log) readSlice(ctx context.Context, c *pgconn.PgConn, q *viewQuery, after int64) (v *view, rows []row, err error) {
	read := func(s statement) (err error) {
		all, n := *q, len(q.statements)
		all.statements, rows = append(q.statements[:n:n], s), nil
		all.rows = func(i int, values [][]byte) error {
			if i < n {
				return q.rows(i, values)
			}
			rows = append(rows, decodeRow(values))
			return nil
		}
		v, err = l.readView(ctx, c, &all)
		q.known = all.known
		return err
	}
	if ok, err := attempt(ctx, c, func() error { return read(l.sliceStatement(after)) }); ok || err != nil {
		return v, rows, err
	}
	err = inSnapshot(ctx, c, func() error {
		if err := read(statement{l.sql.metas, []param{int8Param(after), int8Param(nowhere), int8Param(singlyRows)}}); err != nil {
			return err
		}
		for i, size := 0, 0; i < len(rows) && size < sliceBytes; i++ {
			one := valuesQuery{log: l, positions: []int64{rows[i].Position}, values: make([]value, 1)}
			if err := one.readAround(ctx, c); err != nil {
				return err
			}
			got := one.values[0]
			rows[i].Value, rows[i].badValue = got.bytes, got.damaged || !got.found
			if size += len(got.bytes); size >= sliceBytes {
				rows = rows[:i+1]
			}
		}
		return nil
	})
	return v, rows, err
}

// readAround reads the values with as few statements as the damage allows. It halves the positions until the unreadable ones are alone.
func (q valuesQuery) readAround(ctx context.Context, c *pgconn.PgConn) error {
	ok, err := attempt(ctx, c, func() error { return query(ctx, c, q.statement(), q.add) })
	if ok || err != nil {
		return err
	}
	half := len(q.positions) / 2
	if half == 0 {
		q.values[0] = value{found: true, damaged: true}
		return nil
	}
	if err := (valuesQuery{q.log, q.positions[:half], q.values[:half]}).readAround(ctx, c); err != nil {
		return err
	}
	return valuesQuery{q.log, q.positions[half:], q.values[half:]}.readAround(ctx, c)
}

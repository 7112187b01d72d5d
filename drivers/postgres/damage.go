package postgres

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/human"
)

// checkSQL counts the rows above the scrub mark, and the invalid rows. It reads the whole table, but not the values in TOAST storage.
const checkSQL = `SELECT count(*) FILTER (WHERE l.position > h.scrubbed), coalesce(max(l.position), 0), min(h.scrubbed),
	count(*) FILTER (WHERE l.position < 1),
	count(*) FILTER (WHERE octet_length(l.meta) = 0),
	count(*) FILTER (WHERE (l.batch IS NULL) <> (l.written IS NULL) OR (l.batch IS NULL) <> (l.server IS NULL)),
	count(*) FILTER (WHERE l.kind NOT BETWEEN 0 AND 255),
	count(l.batch) - count(DISTINCT l.batch),
	(SELECT count(*) FROM {schema}.head)
FROM {schema}.head h LEFT JOIN {schema}.log l ON true`

// Check implements drivers.Checker. It checks the rules that SQL can verify, and then reads every row with its value. To check the
// database's files, use Postgres's tools (pg_amcheck, checksums).
func (l *Log) Check(ctx context.Context, report func(finding string)) error {
	checking, cancel := context.WithCancel(ctx)
	defer cancel()
	go func() {
		select {
		case <-l.closed:
			cancel()
		case <-checking.Done():
		}
	}()
	// Do not use the callback's context. It expires after Options.Answer, which is too short for checking a long log.
	err := l.readIn(ctx, laneChores, func(_ context.Context, c *pgconn.PgConn) error {
		return query(checking, c, statement{sql: l.q(checkSQL)}, func(row [][]byte) error {
			cols := columns{row: row}
			above, last, mark := cols.int8(), cols.int8(), cols.int8()
			if want := max(last-mark, 0); above != want {
				report(fmt.Sprintf("%s missing above the scrub mark, %d: there must be %d", human.Agree(want-above, "row is", "rows are"), mark, want))
			}
			if mark > 0 && mark >= last {
				report(fmt.Sprintf("the log is scrubbed up to %d and ends at %d", mark, last))
			}
			for _, what := range [...]string{"rows below position 1", "rows without a meta", "rows with part of a batch's columns", "rows of an impossible kind", "batch IDs that occur twice"} {
				if n := cols.int8(); n != 0 {
					report(fmt.Sprintf("there are %d %s", n, what))
				}
			}
			if n := cols.int8(); n != 1 {
				report(fmt.Sprintf("the table head has %d rows", n))
			}
			return cols.err("check")
		})
	})
	if err != nil {
		return fmt.Errorf("check: %w", classify(err))
	}
	_, err = l.load(checking, slice{opts: drivers.ScanOptions{Values: true}, report: report}, func([]drivers.Entry) error { return nil })
	if errors.Is(err, drivers.ErrCorrupt) {
		report(err.Error()) // the head row, the ledger or the last row is damaged, so the other rows cannot be judged
	} else if err != nil {
		return fmt.Errorf("check: %w", err)
	}
	return nil
}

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

const (
	sumsAtSQL = "SELECT sums FROM {schema}.log WHERE position = $1 AND sums IS NOT NULL"
	mendSQL   = "UPDATE {schema}.log SET value = $3 WHERE position = $1 AND sums = $2"
)

// Mend writes back the values, by position, that match the checksums of their rows. It returns those positions in ascending order. With
// opts.ReadOnly it only compares. A row thus gets the bytes that it was written with, so servers may run meanwhile. Mend is meant for
// keelson repair.
func Mend(ctx context.Context, opts Options, values map[int64][]byte) (mended []int64, err error) {
	opts = opts.withDefaults()
	if err = opts.validate(); err == nil {
		l := newLog(opts)
		if err = l.connect(ctx); err == nil {
			mended, err = l.mend(ctx, values)
		}
		err = errors.Join(err, l.Close())
	}
	if err != nil {
		err = fmt.Errorf("repair the table %s.log: %w", opts.Name, classify(err))
	}
	return mended, err
}

// MendValue implements drivers.Mender.
func (l *Log) MendValue(ctx context.Context, position int64, value []byte) (bool, error) {
	mended, err := l.mend(ctx, map[int64][]byte{position: value})
	if err != nil {
		return false, fmt.Errorf("repair the value at %d: %w", position, classify(err))
	}
	l.healed.Add(int64(len(mended)))
	return len(mended) > 0, nil
}

func (l *Log) mend(ctx context.Context, values map[int64][]byte) (mended []int64, _ error) {
	for _, position := range slices.Sorted(maps.Keys(values)) {
		var matches bool
		err := l.exchange(ctx, func(ctx context.Context, c *pgconn.PgConn) error {
			var sums int64
			err := query(ctx, c, statement{l.q(sumsAtSQL), []param{int8Param(position)}}, func(row [][]byte) error {
				stored, _ := (&columns{row: row}).sums()
				sums, matches = int64(stored), stored.ValueOK(position, values[position])
				return nil
			})
			if err != nil || !matches || l.opts.ReadOnly {
				return err
			}
			_, err = pipeline(ctx, c, []statement{
				{sql: beginSQL},
				{l.q(mendSQL), []param{int8Param(position), int8Param(sums), byteaParam(values[position])}},
				{sql: commitSQL},
			}, nil)
			return err
		})
		if err != nil {
			return mended, err
		}
		if matches {
			mended = append(mended, position)
		}
	}
	return mended, nil
}

// A server on Postgres has no disk of its own. So its note of damaged positions is the comment of the column log.value. That needs no
// new version of the schema, goes away with the table, and takes no lock that reads or appends wait for.

const suspectsSQL = "SELECT col_description(attrelid, attnum) FROM pg_attribute WHERE attrelid = to_regclass($1) AND attname = 'value'"

// Suspects returns the text of the last SetSuspects by any server.
func (l *Log) Suspects(ctx context.Context) (note string, _ error) {
	err := l.read(ctx, func(ctx context.Context, c *pgconn.PgConn) error {
		return query(ctx, c, statement{suspectsSQL, []param{textParam(l.q("{schema}.log"))}}, func(row [][]byte) error {
			note = string(row[0])
			return nil
		})
	})
	if err != nil {
		return "", fmt.Errorf("read the comment of log.value: %w", classify(err))
	}
	return note, nil
}

// SetSuspects stores a text without backslashes, or removes it if it is empty. The user must own the table.
func (l *Log) SetSuspects(ctx context.Context, note string) error {
	if strings.Contains(note, `\`) {
		return fmt.Errorf("comment on log.value: %w: the text has a backslash", errRefused)
	}
	err := l.exchange(ctx, func(ctx context.Context, c *pgconn.PgConn) error {
		return run(ctx, c, l.q("COMMENT ON COLUMN {schema}.log.value IS ")+quoteLiteral(note))
	})
	if err != nil {
		return fmt.Errorf("comment on log.value: %w", classify(err))
	}
	return nil
}

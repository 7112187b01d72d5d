package sqlite

import (
	"context"
	"database/sql/driver"
	"errors"
	"fmt"
	"slices"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/sqlite/internal/borrow"
)

const (
	// A long read is split into separate read transactions, called slices. A slice ends when it reaches either of these limits. So a save
	// waits only for one slice, not for the whole read.
	sliceRows  = 2048
	sliceBytes = 1 << 20
)

// slice reads a range of rows, part by part. It trusts nothing that SQLite returns, because a damaged page can make SQLite skip, repeat
// or change rows without an error. Each row must be the next one in the ledger, and must match its checksums.
type slice struct {
	log    *Log
	values bool
	// covered is the position up to which the range is read, and upTo is the range's end.
	covered, upTo int64
	// rows is the current part. It may be empty. Only values can be damaged in it.
	rows []Row
}

func (s *slice) more() bool { return s.covered < s.upTo }

// next reads the next part. A part ends before a row that is missing or damaged. That row is then a part of its own, or an error.
func (s *slice) next(ctx context.Context) error {
	clear(s.rows)
	s.rows = s.rows[:0]
	err := s.log.read(ctx, func(r *reader) error {
		if s.fillIntact(r); len(s.rows) > 0 {
			return nil
		}
		return s.fill(r.rows(s.values))
	})
	switch {
	case err != nil && !errors.Is(err, drivers.ErrCorrupt):
		return err
	case len(s.rows) > 0:
		s.log.healValues(ctx, s.rows)
		return nil
	}
	// The query has not returned the next row. Either no row follows, or there is damage.
	position := s.log.state.Load().next(s.covered)
	if err != nil && s.log.state.Load().ledger == nil {
		return err // without a ledger, nobody knows what the damage hides
	}
	if position > s.upTo {
		s.covered = s.upTo
		return nil
	}
	row, ok, err := s.log.rescue(ctx, position, s.values)
	if err != nil {
		return err
	}
	if s.covered = position; ok {
		s.rows = append(s.rows, row)
	}
	return nil
}

// metaBlock is how many bytes the metas of neighbouring rows share. Each value has its own memory, because callers keep single values.
const metaBlock = 4 << 10

// fillIntact is a faster fill for the usual rows: each is the next one in the ledger, has checksums, and matches them.
// It leaves every other row, and every error, to fill.
func (s *slice) fillIntact(r *reader) {
	q := r.borrowedScan
	if s.values {
		q = r.borrowedScanAll
	}
	var metas []byte
	bytes := 0
	q.Each(s.covered, s.upTo, func(c *borrow.Columns) bool {
		row := Row{Position: c.Numbers[0], Kind: uint8(c.Numbers[1]), Meta: c.Blobs[0], Value: c.Blobs[2]}
		now := s.log.state.Load()
		expected := now.ledger != nil && row.Position == now.next(s.covered) && c.Numbers[1] == int64(row.Kind)
		if !expected || !row.setBatch(c.Blobs[1]) || !row.Checked || !row.metaIntact() || s.values && !row.valueIntact() {
			return false
		}
		if len(metas) <= len(row.Meta) {
			metas = make([]byte, len(row.Meta)+min(bytes, metaBlock))
		}
		n := copy(metas, row.Meta)
		row.Meta, metas = metas[:n:n], metas[n:]
		row.Closing = slices.Clone(row.Closing)
		if s.values {
			row.Value = append([]byte{}, row.Value...)
		}
		s.rows, s.covered = append(s.rows, row), row.Position
		bytes += len(row.Meta) + len(row.Value)
		return len(s.rows) < sliceRows && bytes < s.log.opts.Machine.Size(sliceBytes)
	})
}

// fill adds the rows of one query, up to the first one that is not as expected.
func (s *slice) fill(q *stmt) error {
	// Load this bound before the snapshot begins. It falls only after the checksums are committed.
	unchecked, bytes := s.log.state.Load().unchecked, 0
	return q.query(func(columns []driver.Value) error {
		// Load the ledger after the snapshot has begun. It then lacks every row that the snapshot lacks.
		now := s.log.state.Load()
		row, ok := rowOf(columns, unchecked)
		switch {
		case row.Position > now.next(s.covered):
			return errStop
		case row.Position <= s.covered, !now.allows(row.Position):
			if now.ledger == nil && row.Position <= s.covered {
				return badRow(row.Position)
			}
			return nil // the row is being scrubbed, or is out of place
		case !ok && now.ledger == nil:
			return badRow(row.Position)
		case !ok:
			return errStop
		}
		s.rows, s.covered = append(s.rows, row), row.Position
		if bytes += len(row.Meta) + len(row.Value); len(s.rows) >= sliceRows || bytes >= s.log.opts.Machine.Size(sliceBytes) {
			return errStop
		}
		return nil
	}, s.covered, s.upTo)
}

// damagedValues returns the error for the damaged values among the rows, or nil.
func (l *Log) damagedValues(rows []Row) error {
	var positions []int64
	for i := range rows {
		if rows[i].Damaged {
			positions = append(positions, rows[i].Position)
		}
	}
	if positions == nil {
		return nil
	}
	return l.valuesError(positions)
}

func missing(from, to int64) error {
	return fmt.Errorf("%w: the rows at %d to %d are missing", drivers.ErrCorrupt, from, to)
}

func badRow(position int64) error {
	return fmt.Errorf("%w: the row at position %d is not what was written", drivers.ErrCorrupt, position)
}

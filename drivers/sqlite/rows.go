package sqlite

import (
	"context"
	"database/sql/driver"
	"fmt"

	"github.com/keelson-io/keelson/drivers"
)

// Row is a row of the log's table.
type Row struct {
	Position int64
	Kind     uint8
	// Closing is set only in the last row of a batch. It holds the batch's encoded metadata and Mark, and is opaque to callers.
	Closing     []byte
	Meta, Value []byte
}

// rowOf decodes the columns position, kind, meta, value and batch.
func rowOf(columns []driver.Value) (Row, error) {
	position, ok1 := columns[0].(int64)
	kind, ok2 := columns[1].(int64)
	meta, ok3 := columns[2].([]byte)
	value, ok4 := columns[3].([]byte)
	closing, ok5 := columns[4].([]byte)
	if !ok1 || !ok2 || !ok3 || !ok4 || !ok5 && columns[4] != nil || kind < 0 || kind > 255 {
		return Row{}, fmt.Errorf("%w: the row at position %d is not Keelson's", drivers.ErrCorrupt, position)
	}
	return Row{Position: position, Kind: uint8(kind), Closing: closing, Meta: meta, Value: value}, nil
}

// Rows passes the raw rows in (after, upTo] to fn, in order. They are the input for a Copy. Like Scan, Rows uses many short transactions,
// and may miss rows that are scrubbed meanwhile. So the caller must read the scrub mark for Copy.Finish only after Rows has returned.
// The slice is valid only until fn returns, but fn may keep the bytes of the rows. If fn fails, Rows returns fn's error.
func (l *Log) Rows(ctx context.Context, after, upTo int64, fn func([]Row) error) error {
	if err := l.usable(ctx); err != nil {
		return fmt.Errorf("rows: %w", err)
	}
	upTo = min(upTo, l.state.Load().Position)
	var slice rowSlice
	for after = max(after, 0); after < upTo; {
		slice.reset()
		err := l.read(ctx, func(r *reader) error { return r.scanAll.query(slice.add, after, upTo) })
		if err != nil {
			return fmt.Errorf("rows after %d: %w", after, err)
		}
		if after, err = l.checkHoles(after, upTo, &slice); err != nil {
			return fmt.Errorf("rows: %w", err)
		}
		if len(slice.rows) == 0 {
			return nil
		}
		if err := fn(slice.rows); err != nil {
			return err
		}
	}
	return nil
}

// rowSlice holds rows that were read from one snapshot.
type rowSlice struct {
	rows  []Row
	bytes int
	full  bool // more rows may follow
}

func (s *rowSlice) reset() {
	clear(s.rows)
	s.rows, s.bytes, s.full = s.rows[:0], 0, false
}

// add decodes a row. It returns errStop when the slice is full.
func (s *rowSlice) add(columns []driver.Value) error {
	r, err := rowOf(columns)
	if err != nil {
		return err
	}
	if r.Closing != nil {
		if _, err := decodeClosing(r.Closing); err != nil {
			return fmt.Errorf("position %d: %w", r.Position, err)
		}
	}
	s.rows = append(s.rows, r)
	s.bytes += len(r.Meta) + len(r.Value)
	if len(s.rows) >= sliceRows || s.bytes >= sliceBytes {
		s.full = true
		return errStop
	}
	return nil
}

func (s *rowSlice) len() int             { return len(s.rows) }
func (s *rowSlice) position(i int) int64 { return s.rows[i].Position }
func (s *rowSlice) more() bool           { return s.full }

package postgres

import (
	"context"
	"fmt"
	"slices"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/keelson-io/keelson/drivers"
)

// valuesAtOnce is how many values one statement fetches.
const valuesAtOnce = 5000

// Values implements drivers.Log.
func (l *Log) Values(ctx context.Context, positions []int64, dst [][]byte) error {
	if len(dst) != len(positions) {
		return fmt.Errorf("values: %w: %d positions but room for %d", errRefused, len(positions), len(dst))
	}
	if len(positions) == 0 {
		return l.usable(ctx)
	}
	order := slices.Compact(slices.Sorted(slices.Values(positions)))
	values := make([]value, len(order))
	for from := 0; from < len(order); from += valuesAtOnce {
		to := min(from+valuesAtOnce, len(order))
		q := valuesQuery{log: l, positions: order[from:to], values: values[from:to]}
		if err := l.read(ctx, q.run); err != nil {
			return fmt.Errorf("values: %w", classify(err))
		}
	}
	var damaged []int64
	for i, p := range order {
		if values[i].damaged {
			values[i].bytes, damaged = nil, append(damaged, p)
		}
	}
	for i, p := range positions {
		at, _ := slices.BinarySearch(order, p)
		v := &values[at]
		if dst[i] = v.bytes; v.taken {
			dst[i] = slices.Clone(v.bytes) // a repeated position gets its own copy
		}
		v.taken = true
	}
	if len(damaged) > 0 {
		return fmt.Errorf("values: %w", l.damagedValues(damaged))
	}
	return nil
}

// value is what the database has for one position.
type value struct {
	bytes                   []byte
	found, checked, damaged bool
	taken                   bool // the caller has received the bytes
}

// valuesQuery reads the values at ascending positions.
type valuesQuery struct {
	log       *Log
	positions []int64
	values    []value
}

// run takes one round trip if all values are there and intact, and a ledger was read before. Otherwise it reads them again, with a view
// that tells a scrub from damage.
func (q valuesQuery) run(ctx context.Context, c *pgconn.PgConn) error {
	l := q.log
	known := view{head: *l.head.Load(), ledger: l.ledger.Load()}
	if known.ledger != nil {
		clear(q.values)
		ok, err := attempt(ctx, c, func() error { return query(ctx, c, q.statement(), q.add) })
		if err != nil || ok && q.allIntact(&known) {
			return err
		}
	}
	var v *view
	err := inSnapshot(ctx, c, func() (err error) {
		clear(q.values)
		if err := q.readAround(ctx, c); err != nil {
			return err
		}
		v, err = l.readView(ctx, c, &viewQuery{above: everywhere, known: known.ledger})
		return err
	})
	if err != nil {
		return err
	}
	for i, p := range q.positions {
		got := &q.values[i]
		if p > v.last.Position || !v.ledger.Has(p) {
			return drivers.ErrScrubbed
		}
		got.damaged = !got.intact(v.head, p)
	}
	return nil
}

func (q valuesQuery) statement() statement {
	return statement{q.log.sql.values, []param{int8ArrayParam(q.positions)}}
}

func (v *value) intact(h head, position int64) bool {
	return v.found && !v.damaged && (v.checked || h.exempt(position))
}

func (q valuesQuery) allIntact(v *view) bool {
	for i, p := range q.positions {
		if !q.values[i].intact(v.head, p) || !v.ledger.Has(p) {
			return false
		}
	}
	return true
}

// add decodes a row of statements.values.
func (q valuesQuery) add(row [][]byte) error {
	cols := columns{row: row}
	p, bytes := cols.int8(), cols.bytes()
	sums, checked := cols.sums()
	if i, wanted := slices.BinarySearch(q.positions, p); wanted {
		q.values[i] = value{bytes: bytes, found: true, checked: checked, damaged: checked && !sums.ValueOK(p, bytes)}
	}
	return cols.err("values")
}

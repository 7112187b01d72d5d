package sqlite

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/keelson-io/keelson/drivers"
)

// Values implements drivers.Log.
func (l *Log) Values(ctx context.Context, positions []int64, dst [][]byte) error {
	if len(dst) != len(positions) {
		return fmt.Errorf("values: %d positions but room for %d", len(positions), len(dst))
	}
	f := valueFetch{log: l, positions: positions, dst: dst}
	if err := f.run(ctx); err != nil || len(f.damaged) == 0 {
		return err
	}
	return f.heal(ctx)
}

// Fill implements drivers.Filler.
func (l *Log) Fill(ctx context.Context, positions []int64, slots [][]byte) bool {
	f := valueFetch{log: l, positions: positions, dst: slots, fill: true}
	return len(slots) == len(positions) && f.run(ctx) == nil && len(f.damaged) == 0
}

// valueFetch fetches many values in the order of their positions.
type valueFetch struct {
	log       *Log
	positions []int64
	dst       [][]byte
	fill      bool // copy into f.dst, instead of setting it
	// These are indexes into f.positions, sorted by position: the values that are still to fetch, and those that are damaged.
	order, damaged []int32
}

func (f *valueFetch) run(ctx context.Context) error {
	f.order = make([]int32, len(f.positions))
	for i := range f.order {
		f.order[i] = int32(i)
	}
	slices.SortFunc(f.order, func(a, b int32) int { return cmp.Compare(f.positions[a], f.positions[b]) })
	for len(f.order) > 0 {
		if err := f.log.read(ctx, f.slice); err != nil {
			return err
		}
	}
	return nil
}

// slice fetches the next values in one read transaction, so that each page is read once.
func (f *valueFetch) slice(r *reader) error {
	if len(f.order) == 1 {
		return f.fetch(r)
	}
	if err := r.begin.run(); err != nil {
		return err
	}
	err := f.fetch(r)
	// End the transaction, unless an error has already ended it.
	if r.conn.c.AutoCommit() {
		return err
	}
	return cmp.Or(err, r.rollback.run())
}

func (f *valueFetch) fetch(r *reader) error {
	unchecked := f.log.state.Load().unchecked // before the snapshot begins, as in slice.fill
	defer r.borrowed.Release()
	for rows, bytes := 0, 0; len(f.order) > 0 && rows < sliceRows && bytes < sliceBytes; rows++ {
		i := f.order[0]
		value, intact, err := f.log.value(r, f.positions[i], unchecked)
		switch {
		case err != nil:
			return fmt.Errorf("value at %d: %w", f.positions[i], err)
		case !intact, f.fill && len(value) != len(f.dst[i]):
			f.damaged = append(f.damaged, i)
		case f.fill:
			copy(f.dst[i], value)
		default:
			f.dst[i] = slices.Clone(value)
		}
		bytes += len(value)
		f.order = f.order[1:]
	}
	return nil
}

// value reads and checks one value. The bytes are valid until the next use of r.borrowed.
func (l *Log) value(r *reader, position, unchecked int64) (value []byte, intact bool, err error) {
	row := Row{Position: position}
	batch, value, found := r.borrowed.Row(position)
	exists := found
	if found {
		intact = row.setBatch(batch)
	} else { // the row has no checksums yet, or something is wrong
		r.borrowed.Release()
		defer clear(r.value.row)
		if found, err = r.value.queryRow(position); err != nil && !errors.Is(l.explain(err), drivers.ErrCorrupt) {
			return nil, false, err
		}
		if exists = found || err != nil; found {
			value, intact = r.value.row[1].([]byte)
			intact = intact && row.setBatchColumn(r.value.row[0])
		}
	}
	if !l.state.Load().has(position, exists) {
		return nil, false, drivers.ErrScrubbed
	}
	row.Value = value
	return value, intact && (row.Checked || position <= unchecked) && row.valueIntact(), nil
}

// heal fills in the damaged values as far as possible, and returns the error for the rest.
func (f *valueFetch) heal(ctx context.Context) error {
	var positions []int64
	for _, i := range f.damaged {
		positions = append(positions, f.positions[i])
	}
	positions = slices.Compact(positions)
	intact := f.log.heal(ctx, positions)
	for _, i := range f.damaged {
		f.dst[i] = slices.Clone(intact[f.positions[i]].Value)
	}
	if positions = slices.DeleteFunc(positions, func(p int64) bool { return intact[p].Checked }); len(positions) == 0 {
		return nil
	}
	if err := ctx.Err(); err != nil {
		return err
	}
	return fmt.Errorf("values: %w", f.log.valuesError(positions))
}

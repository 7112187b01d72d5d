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
	f := valueFetch{log: l, positions: positions, dst: dst, order: make([]int32, len(positions))}
	for i := range f.order {
		f.order[i] = int32(i)
	}
	slices.SortFunc(f.order, func(a, b int32) int { return cmp.Compare(positions[a], positions[b]) })
	for len(f.order) > 0 {
		if err := l.read(ctx, f.slice); err != nil {
			return err
		}
	}
	if len(f.damaged) > 0 {
		return f.heal(ctx)
	}
	return nil
}

// valueFetch fetches many values in the order of their positions.
type valueFetch struct {
	log       *Log
	positions []int64
	dst       [][]byte
	// These are indexes into f.positions, sorted by position: the values that are still to fetch, and those that are damaged.
	order, damaged []int32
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
	defer clear(r.value.row)
	for rows, bytes := 0, 0; len(f.order) > 0 && rows < sliceRows && bytes < sliceBytes; rows++ {
		i := f.order[0]
		row := Row{Position: f.positions[i]}
		found, err := r.value.queryRow(row.Position)
		switch {
		case err != nil && !errors.Is(classify(err), drivers.ErrCorrupt):
			return fmt.Errorf("value at %d: %w", row.Position, err)
		case !f.log.state.Load().has(row.Position, found || err != nil):
			return fmt.Errorf("value at %d: %w", row.Position, drivers.ErrScrubbed)
		case found:
			row.Value, found = r.value.row[1].([]byte)
		}
		if found && row.setBatchColumn(r.value.row[0]) && (row.Checked || row.Position <= unchecked) && row.valueSound() {
			f.dst[i] = row.Value
		} else {
			f.dst[i], f.damaged = nil, append(f.damaged, i)
		}
		bytes += len(row.Value)
		f.order = f.order[1:]
	}
	return nil
}

// heal fills in the damaged values as far as possible, and returns the error for the rest.
func (f *valueFetch) heal(ctx context.Context) error {
	var positions []int64
	for _, i := range f.damaged {
		positions = append(positions, f.positions[i])
	}
	positions = slices.Compact(positions)
	sound := f.log.heal(ctx, positions)
	for _, i := range f.damaged {
		f.dst[i] = slices.Clone(sound[f.positions[i]].Value)
	}
	if positions = slices.DeleteFunc(positions, func(p int64) bool { return sound[p].Checked }); len(positions) == 0 {
		return nil
	}
	if err := ctx.Err(); err != nil {
		return err
	}
	return fmt.Errorf("values: %w", f.log.valuesError(positions))
}

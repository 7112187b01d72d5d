package sqlite

import (
	"context"
	"errors"
	"fmt"

	"github.com/keelson-io/keelson/drivers"
)

// HealFrom names a source of rows. A read that meets damage asks it for the rows at some ascending positions. The read uses each row
// that has matching checksums, and writes it back. The source must return only rows of this log. It may omit rows. It is called outside
// of any transaction, and by several goroutines at once.
func (l *Log) HealFrom(source func(ctx context.Context, positions []int64) []Row) {
	l.source.Store(&source)
}

// Integrity implements drivers.Checksummed.
func (l *Log) Integrity() drivers.Integrity {
	return drivers.Integrity{Unchecked: l.state.Load().unchecked, Healed: l.healed.Load()}
}

// SoundRows returns those rows at the given positions that exist, have checksums and match them. It heals nothing, so it can serve
// another log's HealFrom.
func (l *Log) SoundRows(ctx context.Context, positions []int64) ([]Row, error) {
	var rows []Row
	for _, p := range positions {
		row, err := l.rowAt(ctx, p, true)
		switch {
		case err == nil && row.Checked && !row.Damaged:
			rows = append(rows, row)
		case err != nil && !errors.Is(err, drivers.ErrCorrupt) && !errors.Is(err, drivers.ErrScrubbed):
			return nil, fmt.Errorf("row at %d: %w", p, err)
		}
	}
	return rows, nil
}

// rowAt reads one row. If only the value is damaged, it returns the row with Damaged set.
func (l *Log) rowAt(ctx context.Context, position int64, value bool) (row Row, err error) {
	unchecked := l.state.Load().unchecked
	err = l.read(ctx, func(r *reader) error {
		q := r.rowAt(value)
		defer clear(q.row)
		found, err := q.queryRow(position)
		switch {
		case !l.state.Load().has(position, found):
			return drivers.ErrScrubbed
		case err != nil:
			return err
		case !found:
			return missing(position, position)
		}
		var ok bool
		if row, ok = rowOf(q.row, unchecked); !ok || row.Position != position {
			return badRow(position)
		}
		return nil
	})
	if value && errors.Is(err, drivers.ErrCorrupt) {
		// Perhaps only the pages of the value cannot be read.
		row, err = l.rowAt(ctx, position, false)
		row.Damaged = true
	}
	return row, err
}

// rescue reads a row that a scan could not deliver, and heals it if necessary. ok is false if the row was scrubbed meanwhile.
func (l *Log) rescue(ctx context.Context, position int64, value bool) (row Row, ok bool, err error) {
	row, err = l.rowAt(ctx, position, value)
	if err == nil && row.Damaged || errors.Is(err, drivers.ErrCorrupt) {
		if intact, healed := l.heal(ctx, []int64{position})[position]; healed {
			if row, err = intact, nil; !value {
				row.Value = nil
			}
		}
	}
	if errors.Is(err, drivers.ErrScrubbed) {
		return row, false, nil
	}
	return row, err == nil, err
}

// healValues replaces the rows whose values are damaged, as far as possible.
func (l *Log) healValues(ctx context.Context, rows []Row) {
	damaged, ok := errors.AsType[*drivers.DamagedValues](l.damagedValues(rows))
	if !ok {
		return
	}
	intact := l.heal(ctx, damaged.Positions)
	for i := range rows {
		if row, ok := intact[rows[i].Position]; ok {
			rows[i] = row
		}
	}
}

// heal fetches intact rows from the source, and writes them back. It returns them even if they cannot be written.
func (l *Log) heal(ctx context.Context, positions []int64) map[int64]Row {
	source := l.source.Load()
	if source == nil {
		return nil
	}
	intact := map[int64]Row{}
	for _, row := range (*source)(ctx, positions) {
		if meta, value := row.Sound(); !row.Checked || !meta || !value {
			continue
		}
		intact[row.Position] = row
		if l.opts.ReadOnly {
			continue
		}
		if err := l.writeBack(ctx, row); err != nil && ctx.Err() == nil && l.healReminder.Due(err.Error()) {
			l.opts.Logger.Error("a damaged row cannot be replaced, so each read must fetch it again", "position", row.Position, "error", err)
		}
	}
	return intact
}

// MendValue implements drivers.Mender.
func (l *Log) MendValue(ctx context.Context, position int64, value []byte) (bool, error) {
	row, err := l.rowAt(ctx, position, false)
	if errors.Is(err, drivers.ErrCorrupt) || errors.Is(err, drivers.ErrScrubbed) {
		return false, nil
	}
	row.Value, row.Damaged = value, false
	if err != nil || !row.Checked || !row.valueIntact() {
		return false, err
	}
	return true, l.writeBack(ctx, row)
}

// writeBack replaces a row, unless it was scrubbed or healed meanwhile.
func (l *Log) writeBack(ctx context.Context, row Row) error {
	if old, err := l.rowAt(ctx, row.Position, true); err == nil && !old.Damaged {
		return nil
	}
	if err := l.lockWriter(ctx); err != nil {
		return err
	}
	defer l.unlockWriter()
	if !l.state.Load().has(row.Position, true) {
		return nil
	}
	err := l.transact(func(w *writer) error {
		if err := w.deleteOne.run(row.Position); err != nil {
			return err
		}
		return errors.Join(w.inserter.put(row), w.inserter.flush())
	})
	if err != nil {
		return err
	}
	l.healed.Add(1)
	l.opts.Logger.Warn("replaced a damaged row with an intact copy; check the disk", "path", l.opts.Path, "position", row.Position)
	return nil
}

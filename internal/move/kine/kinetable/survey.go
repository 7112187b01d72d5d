package kinetable

import (
	"context"
	"database/sql"
	"fmt"
	"slices"
)

// This file chooses the rows that a copy takes. A swollen table has gigabytes of history, so the choice reads no value, and needs memory
// only for the keys that exist at one time.

const (
	// minRetain is the number of revisions that kine's own compaction keeps by default.
	minRetain = 1000
	// No row has a time, so only its size shows that compaction has fallen behind. A history is swollen if it is larger than the live keys,
	// and larger than swollenBytes.
	swollenBytes = 32 << 20
	// rowOverhead is about what a row takes in a copy, beside its name and its value.
	rowOverhead = 64
)

// cut is what a compaction at some revision leaves.
type cut struct {
	// ids are the rows up to that revision, in ascending order.
	ids []int64
	// bytes is the size of those rows, and of all later ones.
	bytes int64
}

// Survey reads the names of all rows, and completes State. It fails if the table has a row that kine would never write.
// progress gets the id of each row. Optional.
func (v *View) Survey(ctx context.Context, progress func(id int64)) error {
	type row struct{ id, bytes int64 }
	live, state := map[string]row{}, &v.state
	var id, before, total, liveBytes int64
	// cutUpTo notes the cuts that lie between the previous row and a revision.
	cutUpTo := func(next int64) {
		for _, at := range []int64{state.Compact, state.Current - minRetain, state.Current} {
			if before <= at && at < next {
				c := cut{bytes: liveBytes - total}
				for _, r := range live {
					c.ids = append(c.ids, r.id)
				}
				slices.Sort(c.ids)
				v.cuts[at] = c
			}
		}
	}
	v.cuts, state.Rows = map[int64]cut{}, 0
	const invalid, deleted = -2, -1
	var name sql.RawBytes
	var size, compact integer
	s := dialects[v.dialect]
	query := fmt.Sprintf(`SELECT id, name, CASE WHEN %s THEN %d WHEN deleted <> 0 THEN %d ELSE length(value) END,
		CASE WHEN name = '%s' THEN prev_revision END FROM %s ORDER BY id`, s.invalid, invalid, deleted, CompactName, s.table)
	err := forRows(ctx, v.tx, v.adapt(query), []any{(*integer)(&id), &name, &size, &compact}, func() error {
		switch {
		case size == invalid:
			return fmt.Errorf("%w: the row with the id %d has no name, or a value of a type that kine does not write: in a copy of the database, correct or delete the row", ErrDamaged, id)
		case id <= before && state.Rows > 0:
			return fmt.Errorf("%w: two rows have the id %d: in a copy of the database, delete the wrong one and rebuild the primary key", ErrDamaged, id)
		}
		state.Compact = max(state.Compact, int64(compact))
		cutUpTo(id)
		r := row{id, int64(len(name)) + int64(size) + rowOverhead}
		before, total, liveBytes = id, total+r.bytes, liveBytes-live[string(name)].bytes
		if size == deleted {
			delete(live, string(name))
		} else {
			live[string(name)] = r
			liveBytes += r.bytes
		}
		if state.Rows++; progress != nil {
			progress(id)
		}
		return nil
	})
	cutUpTo(max(state.Current, state.Compact) + 1)
	for at, c := range v.cuts {
		v.cuts[at] = cut{c.ids, c.bytes + total}
	}
	state.LiveBytes = liveBytes
	return err
}

// CompactTo makes the view treat the table as compacted up to a revision, unless it is compacted further. The table does not change.
func (v *View) CompactTo(revision int64) {
	v.state.Compact = max(v.state.Compact, min(revision, v.state.Current))
}

// Shorten leaves behind what kine's own compaction should have removed. It leaves all history behind if the rows would still have more
// than limit bytes. It returns a sentence about what is left, or "". Survey must come first.
func (v *View) Shorten(ctx context.Context, limit int64) (string, error) {
	s := v.state
	whole, err := v.cut(ctx)
	if err != nil {
		return "", err
	}
	if whole.bytes > min(limit, s.LiveBytes+max(s.LiveBytes, swollenBytes)) {
		v.CompactTo(s.Current - minRetain)
	}
	why := fmt.Sprint("kine's own compaction keeps ", minRetain, " revisions")
	if v.cuts[v.state.Compact].bytes > limit {
		v.CompactTo(s.Current)
		why = "there is no room for it"
	}
	left := whole.bytes - v.cuts[v.state.Compact].bytes
	if left == 0 {
		v.state = s
		return "", nil
	}
	return fmt.Sprintf("kine's history before revision %d is left behind (%d MiB), because %s. All current keys are copied", v.state.Compact, left>>20+1, why), nil
}

// cut returns the cut at the compact revision. Survey notes the likely ones, and any other takes a second survey.
func (v *View) cut(ctx context.Context) (c cut, err error) {
	if _, ok := v.cuts[v.state.Compact]; !ok {
		err = v.Survey(ctx, nil)
	}
	return v.cuts[v.state.Compact], err
}

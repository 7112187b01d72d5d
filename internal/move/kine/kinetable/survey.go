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
	// An SQLite file is swollen beyond doubt if it has swollenFile bytes more than fileFactor times the rows that a compaction would leave.
	// A healthy file has each value twice, each name in five indexes, and some history.
	swollenFile, fileFactor = 256 << 20, 8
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

// Selections of the rows of an SQLite file. They read only indexes, which are a small part of the file.
const (
	// indexesAgree compares two indexes, because a damaged one may lack rows.
	indexesAgree = `SELECT (SELECT count(*), sum(id % 1000003) FROM kine INDEXED BY kine_name_id_index)
		= (SELECT count(*), sum(id % 1000003) FROM kine INDEXED BY kine_id_deleted_index)`
	// survivors lists the ids that a compaction at ?1 would leave. Those from ?1 on come from the table itself.
	survivors = `SELECT json_group_array(id) FROM (SELECT id FROM kine NOT INDEXED WHERE id >= ?1 UNION ALL
		SELECT id FROM kine INDEXED BY kine_id_deleted_index WHERE COALESCE(deleted, 0) = 0
		AND id IN (SELECT MAX(id) FROM kine INDEXED BY kine_name_id_index WHERE id < ?1 GROUP BY name))`
)

// narrow limits the view of a swollen SQLite file to the rows that kine's own compaction would leave. Reading all of its gigabytes takes
// minutes. The view stays whole if the indexes are missing or damaged, so a scan of the table has the last word.
func (v *View) narrow(ctx context.Context) {
	ask := func(query string, result any, args ...any) bool {
		return v.tx.QueryRowContext(ctx, query, args...).Scan(result) == nil
	}
	var file, kept int64
	var ids string
	var agree bool
	from := v.state.Current - minRetain
	if !ask(`SELECT (page_count - freelist_count) * page_size FROM pragma_page_count, pragma_freelist_count, pragma_page_size`, &file) ||
		file < swollenFile || !ask(survivors, &ids, from) {
		return
	}
	table := `(SELECT * FROM kine NOT INDEXED WHERE id IN (SELECT j.value FROM json_each('` + ids + `') j))`
	size := fmt.Sprintf(`SELECT sum(length(name) + COALESCE(length(value), 0) + %d) FROM %s`, rowOverhead, table)
	if ask(size, &kept) && file > swollenFile+fileFactor*kept && ask(indexesAgree, &agree) && agree {
		v.table = table
		v.CompactTo(from)
	}
}

// Survey reads the names of the rows, and completes State. It fails if the table has a row that kine would never write.
// progress gets the id of each row. Optional.
func (v *View) Survey(ctx context.Context, progress func(id int64)) error {
	if v.dialect == SQLite && v.cuts == nil && !v.sealed {
		v.narrow(ctx)
	}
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
		CASE WHEN name = '%s' THEN prev_revision END FROM %s ORDER BY id`, s.invalid, invalid, deleted, CompactName, v.table)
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
	if whole.bytes == v.cuts[v.state.Compact].bytes && v.table == dialects[v.dialect].table {
		v.state = s
		return "", nil
	}
	return fmt.Sprintf("kine's history before revision %d is left behind, because %s. All current keys are copied", v.state.Compact, why), nil
}

// cut returns the cut at the compact revision. Survey notes the likely ones, and any other takes a second survey.
func (v *View) cut(ctx context.Context) (c cut, err error) {
	if _, ok := v.cuts[v.state.Compact]; !ok {
		err = v.Survey(ctx, nil)
	}
	return v.cuts[v.state.Compact], err
}

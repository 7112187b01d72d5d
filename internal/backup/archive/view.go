package archive

import (
	"cmp"
	"context"
	"encoding/binary"
	"fmt"
	"slices"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// View is a store at one moment, as a read-only log. The log has positions of its own, from 1 on, and no holes. It begins with the
// entries of a base, which all have the base's time. Its batch IDs are made from the positions.
type View struct {
	Store    StoreID
	Timeline TimelineID
	// At is the moment at which the View ends. Base is the moment after which it has every change.
	At, Base Point
	// Notes are sentences for the user, about how the View differs from what they may expect.
	Notes []string

	reader *reader
	span   *Span
	bad    *badBases
	pieces []placed
	last   int64 // the last position
	cache  valueCache
}

var _ drivers.Log = (*View)(nil)

// placed is a piece in a View. The View has its first n entries, at the positions after the field "after".
type placed struct {
	*stored
	after, n int64
}

// find returns the index of the piece that has a position. The result is len(v.pieces) if the position is beyond the end.
func (v *View) find(position int64) int {
	i, _ := slices.BinarySearchFunc(v.pieces, position, func(p placed, position int64) int { return cmp.Compare(p.after+p.n, position) })
	return i
}

func (v *View) explain(err error) error { return v.span.explain(err, v.bad) }

func endAt(position int64) drivers.End {
	end := drivers.End{Position: position}
	binary.BigEndian.PutUint64(end.Batch[8:], uint64(position))
	return end
}

// contents returns the entries of a piece as the View has them, without values.
func (v *View) contents(ctx context.Context, p *placed) (*contents, error) {
	c, err := v.reader.contents(ctx, p.stored)
	if err != nil {
		return nil, v.explain(err)
	}
	c.entries = c.entries[:p.n]
	for i := range c.entries {
		e := &c.entries[i]
		e.Position = p.after + int64(i) + 1
		// The base is compacted at its own revision. A later compaction at a lower revision must not promise the history before it.
		if e.Kind == mvcc.KindCompaction && p.object.Kind == KindLog {
			if r, err := mvcc.Decode(e); err == nil && r.Compact <= v.Base.Revision {
				e.Kind, e.Meta = idle.Kind, idle.Meta
			}
		}
	}
	if last := &c.entries[p.n-1]; last.Written == 0 {
		last.Written = v.At.Time.UnixMilli() // the View ends within a batch
	}
	return c, nil
}

// ReadIndex implements drivers.Log.
func (v *View) ReadIndex(context.Context) (drivers.Bounds, error) {
	return drivers.Bounds{End: endAt(v.last)}, nil
}

// Scan implements drivers.Log.
func (v *View) Scan(ctx context.Context, opts drivers.ScanOptions, fn func([]drivers.Entry) error) error {
	upTo := min(cmp.Or(opts.UpTo, v.last), v.last)
	if opts.After >= upTo {
		return nil
	}
	pieces := v.pieces[v.find(opts.After+1) : v.find(upTo)+1]
	ahead := v.reader.prefetch(ctx, unkeptMetas(pieces))
	defer ahead.stop()
	for i := range pieces {
		if err := ctx.Err(); err != nil {
			return err
		}
		p := &pieces[i]
		if p.metas == nil {
			ahead.reach(p.metaExtent)
		}
		c, err := v.contents(ctx, p)
		if err != nil {
			return err
		}
		var values []byte
		if opts.Values {
			if values, err = v.reader.values(ctx, p.stored); err != nil {
				return v.explain(err)
			}
		}
		from, to := max(opts.After-p.after, 0), min(upTo-p.after, p.n)
		for j := from; j < to; j++ {
			if opts.Values {
				c.entries[j].Value = c.value(values, j)
			}
			if !opts.Times {
				c.entries[j].Written = 0
			}
		}
		if err := fn(c.entries[from:to]); err != nil {
			return err
		}
	}
	return nil
}

// unkeptMetas returns the extents with those meta blocks of the pieces that are not in memory.
func unkeptMetas(pieces []placed) (extents []*extent) {
	for _, p := range pieces {
		if p.metas == nil {
			extents = append(extents, p.metaExtent)
		}
	}
	return extents
}

// Follow implements drivers.Log. A View never grows, so only its end can be followed.
func (v *View) Follow(ctx context.Context, after drivers.End, _ func(*drivers.Batch) error) error {
	switch {
	case after.Position < v.last:
		return drivers.ErrScrubbed
	case after != endAt(v.last):
		return drivers.ErrDiverged
	}
	<-ctx.Done()
	return ctx.Err()
}

// Append implements drivers.Log. It always fails.
func (v *View) Append(context.Context, drivers.End, *drivers.Batch) error { return drivers.ErrReadOnly }

// Scrub implements drivers.Log. It always fails.
func (v *View) Scrub(context.Context, []int64) error { return drivers.ErrReadOnly }

// Index returns the store's state at the View's moment. To bound its memory, the index lacks the history: read it only at Index.Rev.
func (v *View) Index(ctx context.Context) (*mvcc.Index, error) {
	loader := mvcc.NewLoader()
	err := v.Scan(ctx, drivers.ScanOptions{}, func(entries []drivers.Entry) error {
		if err := loader.Load(entries); err != nil {
			return err
		}
		if loader.Due() {
			loader.Forget()
		}
		return nil
	})
	if err != nil {
		return nil, err
	}
	ix := loader.Finish(endAt(v.last))
	if ix.Rev != v.At.Revision {
		return nil, fmt.Errorf("the backup's entries lead to revision %d, but its names say %d", ix.Rev, v.At.Revision)
	}
	return ix, nil
}

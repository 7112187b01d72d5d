package ship

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"

	"github.com/keelson-io/keelson/internal/backup/archive"
)

const (
	// mergeLevels is how often an object is merged at most.
	mergeLevels = 2
	// An object is worth merging if this many of its size fit into a full one.
	smallFraction = 4
)

// merge joins runs of small objects, up to the cursor. It needs no key. It never merges across a base, so that the objects before a
// base can expire.
func (k *keeper) merge(ctx context.Context, t *archive.Timeline, c *cursor) error {
	bases := map[int64]bool{}
	for _, b := range t.Bases {
		bases[b.To.Position] = true
	}
	chain := slices.DeleteFunc(slices.Clone(t.Head().Logs), func(o *archive.Object) bool { return o.To.Position > c.end.Position })
	for level := range int64(mergeLevels) {
		var merged, run []*archive.Object
		var size int64
		count := 0 // of the run's objects that have this level
		flush := func() (err error) {
			if len(run) > 1 {
				run[0], err = k.join(ctx, run, level+1)
				run = run[:1]
			}
			merged, run, size, count = append(merged, run...), nil, 0, 0
			return err
		}
		for _, o := range chain {
			fits := !k.bad[o.Name()] && o.Number <= level && o.Size < k.tuning.objectBytes/smallFraction
			if !fits || size+o.Size > k.tuning.objectBytes {
				if err := flush(); err != nil {
					return err
				}
			}
			if run, size = append(run, o), size+o.Size; o.Number == level {
				count++
			}
			if !fits || bases[o.To.Position] || count == k.tuning.fanIn {
				if err := flush(); err != nil {
					return err
				}
			}
		}
		chain = merged // the last run is still growing
	}
	return nil
}

// join uploads one object with the pieces of several.
func (k *keeper) join(ctx context.Context, run []*archive.Object, level int64) (*archive.Object, error) {
	var pieces []*archive.Piece
	for _, o := range run {
		more, err := k.read(ctx, o)
		if err != nil {
			return nil, fmt.Errorf("merge: %w", err)
		}
		pieces = append(pieces, more...)
	}
	o := archive.NewLog(run[0].Store, run[0].Timeline, level, pieces)
	switch err := k.putAndCompare(ctx, o, archive.Encode(o, pieces)); {
	case errors.Is(err, errDiffers):
		// A bad copy would hide its sources from readers.
		return nil, errors.Join(fmt.Errorf("merge: %w", err), k.opts.Place.RemoveObject(ctx, o.Name()))
	case err != nil:
		// The object must stay: another server may have read it back, and removed its sources (rule SH14).
		return nil, fmt.Errorf("merge: %w", err)
	}
	k.proved[o.Name()] = false
	return o, nil
}

// read reads and checks an object. If it is bad, a new base becomes due.
func (k *keeper) read(ctx context.Context, o *archive.Object) ([]*archive.Piece, error) {
	pieces, err := archive.ReadPieces(ctx, k.opts.Place, o)
	if archive.IsBad(err) {
		k.bad[o.Name()] = true
		k.lister.Changed(o)
	}
	return pieces, err
}

// removeUnused removes what no reader needs: the sources of merged objects, unfinished bases, and outdated claims and notes.
func (k *keeper) removeUnused(ctx context.Context, t *archive.Timeline) error {
	head, r := t.Head(), remover{Shipper: k.Shipper}
	inChain := map[string]bool{}
	for _, o := range head.Logs {
		inChain[o.Name()] = true
	}
	maps.DeleteFunc(k.proved, func(name string, _ bool) bool { return !inChain[name] })
	for _, o := range t.Logs {
		i := head.After(o.From.Position)
		if inChain[o.Name()] || i == len(head.Logs) || r.done() || slices.Contains(k.unproved, o) {
			continue
		}
		holder := head.Logs[i]
		if k.bad[holder.Name()] || holder.Number == 0 || o.From.Position < holder.From.Position {
			continue
		}
		if _, known := k.proved[holder.Name()]; !known {
			if _, err := k.read(ctx, holder); err != nil {
				return err
			}
			k.proved[holder.Name()] = false
		}
		if k.proved[holder.Name()] && o.To.Position <= holder.To.Position {
			r.remove(ctx, o)
		}
	}
	// A listing takes time. It might miss both a new object and its sources, if they went at once. So they go one round later.
	for name := range k.proved {
		k.proved[name] = true
	}
	newest := head.Bases[len(head.Bases)-1]
	for _, b := range t.Bases {
		if !b.Complete() && b.To.Position <= newest.To.Position {
			r.removeBase(ctx, b)
		}
	}
	for i := 1; i < len(t.Claims)-2; i++ {
		r.remove(ctx, t.Claims[i])
	}
	for _, o := range outdatedLineageNotes(t) {
		r.remove(ctx, o)
	}
	for _, o := range t.NotesWith(archive.Probe) {
		r.remove(ctx, o)
	}
	if k.yieldToLongerRetention(t) {
		return r.err
	}
	settings := t.NotesWith(archive.Writer)
	for _, o := range settings[:max(len(settings)-1, 0)] {
		r.remove(ctx, o)
	}
	return r.err
}

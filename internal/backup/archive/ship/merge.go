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
		// endRun uploads the merged object of the run, and begins a new run.
		endRun := func() error {
			if len(run) > 1 {
				joined, err := k.join(ctx, run, level+1)
				if err != nil {
					return err
				}
				run = []*archive.Object{joined}
			}
			merged = append(merged, run...)
			run, size, count = nil, 0, 0
			return nil
		}
		for _, o := range chain {
			fits := !k.bad[o.Name()] && o.Number <= level && o.Size < k.tuning.objectBytes/smallFraction
			if !fits || size+o.Size > k.tuning.objectBytes {
				if err := endRun(); err != nil {
					return err
				}
			}
			run = append(run, o)
			size += o.Size
			if o.Number == level {
				count++
			}
			if !fits || bases[o.To.Position] || count == k.tuning.fanIn {
				if err := endRun(); err != nil {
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
		// Readers prefer a merged object to its sources. So a bad one must go, or it would hide them.
		return nil, errors.Join(fmt.Errorf("merge: %w", err), k.opts.Place.RemoveObject(ctx, o.Name()))
	case err != nil:
		// The object may be stored intact, so it must stay. A removal could take effect late, when another server has read the object back
		// and removed its sources.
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

// removeUnused removes the objects of the server's own timeline that no reader needs, whatever the retention is.
func (k *keeper) removeUnused(ctx context.Context, t *archive.Timeline) error {
	r := &remover{Shipper: k.Shipper}
	if err := k.removeSources(ctx, t, r); err != nil {
		return err
	}
	// An incomplete base beyond the newest complete one may still be on its way, from another server.
	head := t.Head()
	newest := head.Bases[len(head.Bases)-1]
	for _, b := range t.Bases {
		if !b.Complete() && b.To.Position <= newest.To.Position {
			r.removeBase(ctx, b)
		}
	}
	// The first claim says why the timeline began, and the last two claims stay as well.
	for i := 1; i < len(t.Claims)-2; i++ {
		r.remove(ctx, t.Claims[i])
	}
	for _, o := range slices.Concat(outdatedLineageNotes(t), t.NotesWith(archive.Probe)) {
		r.remove(ctx, o)
	}
	// An older note of settings may have a clone's longer retention. Removing it would end the protection of the clone's moments.
	if yielding := k.yieldToLongerRetention(t); !yielding {
		settings := t.NotesWith(archive.Writer)
		for _, o := range settings[:max(len(settings)-1, 0)] {
			r.remove(ctx, o)
		}
	}
	return r.err
}

// removeSources removes the log objects whose entries a merged object of the chain has too. It returns the error of a read-back.
func (k *keeper) removeSources(ctx context.Context, t *archive.Timeline, r *remover) error {
	head := t.Head()
	inChain := map[string]bool{}
	for _, o := range head.Logs {
		inChain[o.Name()] = true
	}
	maps.DeleteFunc(k.proved, func(name string, _ bool) bool { return !inChain[name] })
	for _, o := range t.Logs {
		i := head.After(o.From.Position)
		beyondChain := i == len(head.Logs)
		mayBeOfClone := slices.Contains(k.unproved, o)
		if inChain[o.Name()] || beyondChain || mayBeOfClone || r.done() {
			continue
		}
		holder := head.Logs[i]
		isMerged := holder.Number > 0
		if !isMerged || k.bad[holder.Name()] || o.From.Position < holder.From.Position {
			continue
		}
		// Another server, or an earlier run of this one, may have uploaded the merged object and never read it back.
		if _, readBack := k.proved[holder.Name()]; !readBack {
			if _, err := k.read(ctx, holder); err != nil {
				return err
			}
			k.proved[holder.Name()] = false
		}
		if k.proved[holder.Name()] && o.To.Position <= holder.To.Position {
			r.remove(ctx, o)
		}
	}
	// A listing takes time. If the sources went as soon as the merged object came, a reader's listing might miss both.
	// So the sources go one round later.
	for name := range k.proved {
		k.proved[name] = true
	}
	return nil
}

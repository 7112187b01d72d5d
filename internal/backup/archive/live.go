package archive

import (
	"context"
	"slices"

	"github.com/keelson-io/keelson/internal/base/contain"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// readAhead is how many value blocks View.Live fetches ahead of its caller.
const readAhead = 2

// fetched has the live keys of one piece, with their values.
type fetched struct {
	keys []mvcc.Event
	err  error
}

// Live calls fn for each live key of an index of v, in revision order. It reads only the blocks that have such keys. fn may keep the
// value. Live drops its reference to the index before it reads the first block.
func (v *View) Live(ctx context.Context, ix *mvcc.Index, fn func(key string, v *mvcc.Version, value []byte) error) error {
	ctx, cancel := context.WithCancel(ctx)
	groups, pieces := v.byPiece(ix.LivePositions())
	extents := v.reader.prefetch(ctx, extentsOf(pieces))
	defer extents.stop()
	ahead := make(chan chan fetched, readAhead)
	defer func() {
		cancel()
		for next := range ahead {
			<-next
		}
	}()
	go func() {
		defer close(ahead)
		for i := 0; i < len(groups) && ctx.Err() == nil; i++ {
			next := make(chan fetched, 1)
			ahead <- next
			extents.reach(pieces[i].extent)
			go func(positions []int64) {
				var f fetched
				f.err = contain.Call(ctx, func() error { f = v.fetchLive(ctx, positions); return f.err })
				next <- f
			}(groups[i])
		}
	}()
	done := 0
	for next := range ahead {
		f := <-next
		if f.err != nil {
			return f.err
		}
		if done++; done < len(pieces) {
			v.reader.extents.leave(pieces[done-1], pieces[done])
		}
		for i := range f.keys {
			k := &f.keys[i]
			if err := fn(k.Key, &k.Version, k.Value); err != nil {
				return err
			}
		}
	}
	return ctx.Err()
}

// byPiece splits ascending positions into those of each piece.
func (v *View) byPiece(positions []int64) (groups [][]int64, pieces []*stored) {
	for len(positions) > 0 {
		p := &v.pieces[v.find(positions[0])]
		n, _ := slices.BinarySearch(positions, p.after+p.n+1)
		groups, pieces = append(groups, positions[:n]), append(pieces, p.stored)
		positions = positions[n:]
	}
	return groups, pieces
}

// fetchLive reads the puts at some positions of one piece.
func (v *View) fetchLive(ctx context.Context, positions []int64) fetched {
	p := &v.pieces[v.find(positions[0])]
	c, err := v.contents(ctx, p)
	if err != nil {
		return fetched{err: err}
	}
	block, err := v.reader.values(ctx, p.stored)
	if err != nil {
		return fetched{err: v.explain(err)}
	}
	keys, size := make([]mvcc.Event, len(positions)), 0
	for i, position := range positions {
		n := position - p.after - 1
		r, err := mvcc.Decode(&c.entries[n])
		if err != nil || len(r.Changes) != 1 {
			return fetched{err: v.explain(bad(p.object, "the entry at position %d is no put", position))}
		}
		keys[i] = r.Changes[0]
		keys[i].Value = c.value(block, n)
		size += len(keys[i].Value)
	}
	if size < len(block)/2 { // a few kept values must not pin the whole block
		for i := range keys {
			keys[i].Value = slices.Clone(keys[i].Value)
		}
	}
	return fetched{keys: keys}
}

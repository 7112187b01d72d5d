package archive

import (
	"cmp"
	"context"
	"slices"

	"github.com/keelson-io/keelson/internal/base/contain"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// Live is a live key.
type Live struct {
	Key string
	*mvcc.Version
}

// LiveKeys returns the live keys of an index in revision order, which is the order of their positions.
func LiveKeys(ix *mvcc.Index) []Live {
	keys := make([]Live, 0, ix.Keys())
	for key, v := range ix.Scan(mvcc.Everything, ix.Rev) {
		keys = append(keys, Live{key, v})
	}
	slices.SortFunc(keys, func(a, b Live) int { return cmp.Compare(a.Position, b.Position) })
	return keys
}

// readAhead is how many value blocks View.Live fetches ahead of its caller.
const readAhead = 3

// fetched has the values of the live keys of one piece.
type fetched struct {
	keys   []Live
	values [][]byte
	err    error
}

// Live calls fn for each live key of an index of v, in revision order. It reads only the blocks that have such keys. fn may keep the
// value.
func (v *View) Live(ctx context.Context, ix *mvcc.Index, fn func(key string, v *mvcc.Version, value []byte) error) error {
	ctx, cancel := context.WithCancel(ctx)
	groups, pieces := v.byPiece(LiveKeys(ix))
	extents := v.reader.prefetch(ctx, pieces)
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
			extents.reach(pieces[i])
			go func(keys []Live) {
				var f fetched
				f.err = contain.Call(ctx, func() error { f = v.fetchLive(ctx, keys); return f.err })
				next <- f
			}(groups[i])
		}
	}()
	for next := range ahead {
		f := <-next
		if f.err != nil {
			return f.err
		}
		for i, k := range f.keys {
			if err := fn(k.Key, k.Version, f.values[i]); err != nil {
				return err
			}
		}
	}
	return ctx.Err()
}

// byPiece splits keys in revision order into those of each piece.
func (v *View) byPiece(keys []Live) (groups [][]Live, pieces []*stored) {
	for len(keys) > 0 {
		p := &v.pieces[v.find(keys[0].Position)]
		n, _ := slices.BinarySearchFunc(keys, p.after+p.n+1, func(k Live, position int64) int { return cmp.Compare(k.Position, position) })
		groups, pieces = append(groups, keys[:n]), append(pieces, p.stored)
		keys = keys[n:]
	}
	return groups, pieces
}

func (v *View) fetchLive(ctx context.Context, keys []Live) fetched {
	p := &v.pieces[v.find(keys[0].Position)]
	c, err := v.contents(ctx, p)
	if err != nil {
		return fetched{err: err}
	}
	block, err := v.reader.values(ctx, p.stored)
	if err != nil {
		return fetched{err: v.explain(err)}
	}
	f, size := fetched{keys: keys, values: make([][]byte, len(keys))}, 0
	for i, k := range keys {
		f.values[i] = c.value(block, k.Position-p.after-1)
		size += len(f.values[i])
	}
	if size < len(block)/2 { // a few kept values must not pin the whole block
		for i, value := range f.values {
			f.values[i] = slices.Clone(value)
		}
	}
	return f
}

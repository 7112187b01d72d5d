package archive

import (
	"bytes"
	"cmp"
	"context"
	"slices"
	"sync"

	"golang.org/x/sync/errgroup"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/contain"
)

// Values are stored in blocks, in the order of the log. Clients list them in the order of the keys, so each page of a list may need
// every block. A View therefore keeps the blocks that were used last in memory. When a block must leave, its live values move to a
// temporary file (values_spill.go). So a list decodes each block once, and a few reads make no file.

// parallelBlocks is how many blocks are fetched at a time. Each takes a few times PieceBytes meanwhile.
const parallelBlocks = 4

// valueCache holds the values that a View has decoded.
type valueCache struct {
	limit    int           // for the decoded blocks that stay in memory; see View.room
	fetching chan struct{} // a semaphore
	spill    spill

	mu      sync.Mutex
	blocks  []*decoded            // the newest at the end
	bytes   int                   // of the blocks that are not leaving
	pending map[int]chan struct{} // by piece; closed when its fetch ends
}

// decoded is a value block in memory.
type decoded struct {
	piece int // the index in View.pieces
	contents
	values  []byte
	leaving bool // guarded by valueCache.mu; the block is being spilled
}

func (d *decoded) size() int { return cap(d.values) + 8*cap(d.offsets) }

// initValues is called when the View has its pieces.
func (v *View) initValues() {
	c := &v.cache
	c.limit, c.fetching, c.pending = int(cacheBytes()), make(chan struct{}, parallelBlocks), map[int]chan struct{}{}
	c.spill.init(len(v.pieces))
}

// Close frees what the View holds.
func (v *View) Close() error {
	v.cache.mu.Lock()
	v.cache.blocks, v.cache.bytes = nil, 0
	v.cache.mu.Unlock()
	return v.cache.spill.close()
}

// Values implements drivers.Log. A failure is not remembered: the next call asks the place again.
func (v *View) Values(ctx context.Context, positions []int64, dst [][]byte) error {
	order := make([]int, len(positions))
	for i, position := range positions {
		if order[i] = i; position < 1 || position > v.last {
			return drivers.ErrScrubbed
		}
	}
	slices.SortFunc(order, func(a, b int) int { return cmp.Compare(positions[a], positions[b]) })
	wanted, absent := v.readSpilled(positions, order, dst)
	extents := v.reader.prefetch(ctx, extentsOf(absent))
	defer extents.stop()
	g, gctx := errgroup.WithContext(ctx)
	g.SetLimit(parallelBlocks)
	for i := 0; i < len(wanted) && gctx.Err() == nil; i++ {
		missed := wanted[i]
		extents.reach(v.pieces[v.find(positions[missed[0]])].extent)
		g.Go(contain.Task(ctx, func() error { return v.readBlock(gctx, positions, missed, dst) }))
	}
	return cmp.Or(g.Wait(), ctx.Err())
}

// readBlock fills in the values of one piece. missed has their indexes in positions and dst.
func (v *View) readBlock(ctx context.Context, positions []int64, missed []int, dst [][]byte) (err error) {
	piece := v.find(positions[missed[0]])
	p := &v.pieces[piece]
	d := v.cache.get(piece)
	if d == nil {
		// The block may have moved to the file since the caller looked there.
		if left, _ := v.readSpilled(positions, missed, dst); len(left) == 0 {
			return nil
		}
		if d, err = v.decoded(ctx, piece); err != nil {
			return err
		}
	}
	for _, i := range missed {
		dst[i] = bytes.Clone(d.value(d.values, positions[i]-p.after-1))
	}
	if v.reader.extents.refetched(p.extent) {
		v.decodeExtent(ctx, p.extent)
	}
	return nil
}

// decodeExtent moves all values of an extent to memory or the temporary file. Otherwise each page of a list would fetch the whole
// extent for a few of its blocks. A failure is left to the caller that needs the block.
func (v *View) decodeExtent(ctx context.Context, e *extent) {
	if v.cache.spill.isClosed() {
		return
	}
	for i := range v.pieces {
		if p := &v.pieces[i]; p.extent != e || v.cache.spill.pieces[i].Load() != nil {
			continue
		}
		if _, err := v.decoded(ctx, i); err != nil {
			return
		}
	}
}

// readSpilled fills in the values that the temporary file has. order sorts the positions. The results are the other elements of order
// for each piece, and those of their pieces that are not in memory.
func (v *View) readSpilled(positions []int64, order []int, dst [][]byte) (wanted [][]int, absent []*stored) {
	for len(order) > 0 {
		piece := v.find(positions[order[0]])
		p := &v.pieces[piece]
		var missed []int
		for ; len(order) > 0 && positions[order[0]] <= p.after+p.n; order = order[1:] {
			i, ok := order[0], false
			if dst[i], ok = v.cache.spill.read(piece, positions[i]); !ok {
				missed = append(missed, i)
			}
		}
		if len(missed) == 0 {
			continue
		}
		if wanted = append(wanted, missed); !v.cache.has(piece) {
			absent = append(absent, p.stored)
		}
	}
	return wanted, absent
}

func (c *valueCache) has(piece int) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.ContainsFunc(c.blocks, func(d *decoded) bool { return d.piece == piece })
}

// get returns a block if it is in memory.
func (c *valueCache) get(piece int) *decoded {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.touch(piece)
}

// touch is like get, for a caller that holds the lock. It makes the block the newest.
func (c *valueCache) touch(piece int) *decoded {
	i := slices.IndexFunc(c.blocks, func(d *decoded) bool { return d.piece == piece })
	if i < 0 {
		return nil
	}
	d := c.blocks[i]
	c.blocks = append(slices.Delete(c.blocks, i, i+1), d)
	return d
}

// decoded returns the value block of a piece. Concurrent callers share one fetch. If that fails, the next caller tries again.
func (v *View) decoded(ctx context.Context, piece int) (*decoded, error) {
	c := &v.cache
	for {
		d, other := c.claim(piece)
		switch {
		case d != nil:
			return d, nil
		case other == nil:
			return v.fetchBlock(ctx, piece)
		}
		select {
		case <-other:
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
}

// claim returns a cached block, or the channel of another caller's fetch. If both are nil, the caller must call fetchBlock.
func (c *valueCache) claim(piece int) (*decoded, <-chan struct{}) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if d := c.touch(piece); d != nil {
		return d, nil
	}
	other := c.pending[piece]
	if other == nil {
		c.pending[piece] = make(chan struct{})
	}
	return nil, other
}

func (v *View) fetchBlock(ctx context.Context, piece int) (d *decoded, err error) {
	c := &v.cache
	select {
	case c.fetching <- struct{}{}:
		defer func() { <-c.fetching }()
		d, err = v.decode(ctx, piece)
	case <-ctx.Done():
		err = ctx.Err()
	}
	// A leaving block stays readable until its values are in the file.
	for _, old := range c.add(piece, d, v.room()) {
		c.spill.write(ctx, v, old)
		c.mu.Lock()
		c.blocks = slices.DeleteFunc(c.blocks, func(d *decoded) bool { return d == old })
		c.mu.Unlock()
	}
	return d, err
}

// room returns how many bytes the decoded blocks may take now. They yield to the extents: a read of the temporary file is cheaper than a
// request to the bucket. Once that file is needed, a few blocks are enough.
func (v *View) room() int {
	c := &v.cache
	switch {
	case c.spill.isClosed():
		return c.limit
	case c.spill.isUsed():
		return c.limit / 4
	}
	return max(c.limit-v.reader.extents.size(), c.limit/4)
}

func (v *View) decode(ctx context.Context, piece int) (*decoded, error) {
	p := &v.pieces[piece]
	c, err := v.contents(ctx, p)
	if err != nil {
		return nil, err
	}
	values, err := v.reader.values(ctx, p.stored)
	if err != nil {
		return nil, v.explain(err)
	}
	return &decoded{piece: piece, offsets: c.offsets, values: values}, nil
}

// add ends the fetch of a piece. d is nil if the fetch failed. add returns the blocks that must leave to make room.
func (c *valueCache) add(piece int, d *decoded, room int) (leaving []*decoded) {
	c.mu.Lock()
	defer c.mu.Unlock()
	close(c.pending[piece])
	delete(c.pending, piece)
	if d == nil {
		return nil
	}
	c.bytes += d.size()
	for i := 0; i < len(c.blocks) && c.bytes > room; i++ {
		if old := c.blocks[i]; !old.leaving {
			old.leaving, c.bytes, leaving = true, c.bytes-old.size(), append(leaving, old)
		}
	}
	c.blocks = append(c.blocks, d)
	return leaving
}

package archive

import (
	"bytes"
	"cmp"
	"context"
	"crypto/aes"
	"crypto/cipher"
	"crypto/rand"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/maphash"
	"math/big"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"

	"golang.org/x/sync/errgroup"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/contain"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// Values are stored in blocks, in the order of the log. Clients list them in the order of the keys, so each page of a list may need
// every block. A View therefore keeps the blocks that were used last in memory. When a block must leave, its live values move to a
// temporary file. So a list decodes each block once, and a few reads make no file.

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

// spill keeps the live values of a View in a temporary file.
//
//   - The file has no name, and its key exists only in memory. So no value can be read from it after the process has ended.
//   - Each value is sealed with its position as the nonce. A position always has the same value, so a nonce seals only one text.
//   - The file only saves time. If it cannot be written or read, the values come from their blocks again.
type spill struct {
	pieces []atomic.Pointer[spilled] // by piece; nil until its values are in the file
	slow   func(error)

	mu     wait.Mutex // held during a write, which may read from the place
	live   *big.Int   // bit p is set if the put at position p is live; nil until the first write
	file   *os.File   // file and seal are set before any element of pieces, and do not change
	seal   cipher.AEAD
	size   int64
	buf    []byte
	closed bool // by close, or by a failure
}

// spilled locates the values of a piece. The value at positions[i] lies between offsets[i] and offsets[i+1].
type spilled struct{ positions, offsets []int64 }

func (s *spill) init(pieces int) { s.pieces = make([]atomic.Pointer[spilled], pieces) }

// OnSlow sets a function that is called once if the temporary file cannot be written. Call OnSlow before any read of values.
func (v *View) OnSlow(fn func(error)) { v.cache.spill.slow = fn }

// NoSpill makes the View keep no values in a temporary file. It is for a caller that reads each value once. Call it before any read of values.
func (v *View) NoSpill() { v.cache.spill.closed = true }

func (s *spill) isClosed() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.closed
}

func (s *spill) isUsed() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.size > 0
}

func nonce(position int64) []byte {
	return binary.BigEndian.AppendUint64(make([]byte, 4, 12), uint64(position))
}

// read returns a value if the file has it.
func (s *spill) read(piece int, position int64) (value []byte, ok bool) {
	at := s.pieces[piece].Load()
	if at == nil {
		return nil, false
	}
	i, ok := slices.BinarySearch(at.positions, position)
	if !ok {
		return nil, false
	}
	sealed := make([]byte, at.offsets[i+1]-at.offsets[i])
	_, err := s.file.ReadAt(sealed, at.offsets[i])
	if err == nil {
		value, err = s.seal.Open(sealed[:0], nonce(position), sealed, nil)
	}
	return value, err == nil
}

// write adds the live values of a block, unless the file has them.
func (s *spill) write(ctx context.Context, v *View, d *decoded) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.closed || s.pieces[d.piece].Load() != nil {
		return
	}
	if s.live == nil {
		if s.live = v.livePositions(ctx); s.live == nil {
			return
		}
	}
	if err := s.append(&v.pieces[d.piece], d); err != nil {
		if s.closed = true; s.slow != nil {
			s.slow(fmt.Errorf("keep values in %s: %w", os.TempDir(), err))
		}
	}
}

func (s *spill) append(p *placed, d *decoded) error {
	if s.file == nil {
		if err := s.create(); err != nil {
			return err
		}
	}
	at := &spilled{offsets: []int64{s.size}}
	s.buf = s.buf[:0]
	for i := range p.n {
		if position := p.after + i + 1; s.live.Bit(int(position)) == 1 {
			s.buf = s.seal.Seal(s.buf, nonce(position), d.value(d.values, i), nil)
			at.positions, at.offsets = append(at.positions, position), append(at.offsets, s.size+int64(len(s.buf)))
		}
	}
	if !hasRoom(s.file, len(s.buf)) {
		return errors.New("the disk is nearly full")
	}
	if _, err := s.file.WriteAt(s.buf, s.size); err != nil {
		return err
	}
	s.size += int64(len(s.buf))
	s.pieces[d.piece].Store(at)
	return nil
}

func (s *spill) create() error {
	key := make([]byte, 32)
	_, _ = rand.Read(key) // it never fails
	block, err := aes.NewCipher(key)
	if err != nil {
		return err
	}
	if s.seal, err = cipher.NewGCM(block); err != nil {
		return err
	}
	if s.file, err = os.CreateTemp("", "keelson-values-"); err != nil {
		return err
	}
	return os.Remove(s.file.Name())
}

// hasRoom reports whether a write leaves a tenth of the disk free, or 1 GiB. A running store may share that disk.
func hasRoom(file *os.File, bytes int) bool {
	var fs syscall.Statfs_t
	if syscall.Fstatfs(int(file.Fd()), &fs) != nil {
		return true
	}
	return uint64(fs.Bavail)*uint64(fs.Bsize) >= uint64(bytes)+min(uint64(fs.Blocks)*uint64(fs.Bsize)/10, 1<<30)
}

func (s *spill) close() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.closed = true; s.file == nil {
		return nil
	}
	if err := s.file.Close(); !errors.Is(err, os.ErrClosed) {
		return err
	}
	return nil
}

// livePositions returns the set of the puts that no later change replaces, or nil if the metas cannot be read now. It knows keys
// only by their hashes. A collision leaves a put out, which costs only time.
func (v *View) livePositions(ctx context.Context) *big.Int {
	live, seen, seed := new(big.Int), map[uint64]struct{}{}, maphash.MakeSeed()
	for i := range slices.Backward(v.pieces) {
		c, err := v.contents(ctx, &v.pieces[i])
		if err != nil {
			return nil
		}
		for _, e := range slices.Backward(c.entries) {
			r, _ := mvcc.Decode(&e) // loading the log reports a malformed entry
			for _, change := range r.Changes {
				key := maphash.String(seed, change.Key)
				if _, replaced := seen[key]; !replaced && !change.Tombstone() {
					live.SetBit(live, int(e.Position), 1)
				}
				seen[key] = struct{}{}
			}
		}
	}
	return live
}

package archive

import (
	"bytes"
	containerlist "container/list"
	"context"
	"errors"
	"io/fs"
	"slices"
	"sync"
	"sync/atomic"

	"filippo.io/age"

	"github.com/keelson-io/keelson/internal/base/contain"
	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/internal/destination"
)

// reader reads the pieces of objects. It is safe for concurrent use.
type reader struct {
	place      destination.Target
	identities []age.Identity
	machine    machine.Machine
	kept       atomic.Int64 // the size of the meta blocks in memory
	extents    extentCache

	mu     sync.Mutex
	merged map[row]*location // where pieces are that a merge has moved
}

// location says where the blocks of a piece are.
type location struct {
	object            *Object
	metasAt, valuesAt int64
	// metaExtent has the meta block, and extent the value block.
	metaExtent, extent *extent
}

// stored is a piece in the place.
type stored struct {
	row
	location
	metas []byte // decrypted, but compressed; nil if it is read again for each use
}

// pieces reads the table of an object, and checks its meta blocks. It keeps those if there is room for them.
func (r *reader) pieces(ctx context.Context, o *Object) ([]*stored, error) {
	// A small object takes two requests with its values. Its metas usually lie in the first half. If not, the second request takes the rest.
	first, small := int64(tableRead), o.Size < extentBytes
	if small {
		first = max(first, o.Size/2)
	}
	t, err := readTable(ctx, r.place, o, first)
	if err != nil || len(t.rows) == 0 {
		return nil, err
	}
	end := t.rows[0].valuesAt
	keep := r.kept.Add(end) <= int64(r.machine.Size(int(keptMetas())))
	if end > int64(len(t.start)) {
		if small {
			end = o.Size
		}
		if err := t.extend(ctx, r.place, end); err != nil {
			return nil, err
		}
	}
	pieces, at := make([]*stored, len(t.rows)), t.locations()
	if e := at[0].extent; e.at+e.size <= int64(len(t.start)) && int64(r.extents.size()) < cacheBytes() {
		r.extents.add(e, bytes.Clone(t.start[e.at:][:e.size]))
	}
	for i, l := range t.rows {
		p := &stored{row: l.row, location: at[i]}
		sealed, err := t.block(l.Metas, l.metasAt)
		if err != nil {
			return nil, err
		}
		metas, err := decrypt(o, &p.row, sealed, r.identities)
		if err != nil {
			return nil, err
		}
		if pieces[i] = p; keep {
			p.metas = bytes.Clone(metas)
		}
	}
	return pieces, nil
}

// contents decodes the meta block of a piece.
func (r *reader) contents(ctx context.Context, p *stored) (c *contents, err error) {
	compressed := p.metas
	if compressed == nil {
		if compressed, err = r.fetch(ctx, p, r.metaBlock); err != nil {
			return nil, err
		}
	}
	plain, err := inflate(p.object, p.Metas, compressed)
	if err != nil {
		return nil, err
	}
	return parseMetas(p.object, &p.row, plain)
}

// values decodes the value block of a piece.
func (r *reader) values(ctx context.Context, p *stored) ([]byte, error) {
	if p.Values.Decoded == 0 {
		return nil, nil
	}
	compressed, err := r.fetch(ctx, p, r.valueBlock)
	if err != nil {
		return nil, err
	}
	return inflate(p.object, p.Values, compressed)
}

// metaBlock reads and checks the meta block of a piece.
func (r *reader) metaBlock(ctx context.Context, p *row, l *location) ([]byte, error) {
	return r.block(ctx, l.metaExtent, p.Metas, l.metasAt)
}

// valueBlock reads and checks the value block of a piece.
func (r *reader) valueBlock(ctx context.Context, p *row, l *location) ([]byte, error) {
	return r.block(ctx, l.extent, p.Values, l.valuesAt)
}

// block reads and checks a block of an extent. Its offset counts from the start of the object.
func (r *reader) block(ctx context.Context, e *extent, b block, at int64) ([]byte, error) {
	data, err := r.extents.load(ctx, r.place, e)
	if err != nil {
		return nil, err
	}
	r.extents.taken(e, b.Size)
	sealed, err := checked(e.object, b, at, data[at-e.at:][:b.Size])
	if err != nil {
		r.extents.taken(e, e.size) // the next download may be sound
	}
	return sealed, err
}

// fetch reads a block and decrypts it. If the server has merged the piece's object meanwhile, fetch follows the piece.
func (r *reader) fetch(ctx context.Context, p *stored, read func(context.Context, *row, *location) ([]byte, error)) ([]byte, error) {
	r.mu.Lock()
	l := r.merged[p.row]
	r.mu.Unlock()
	if l == nil {
		l = &p.location
	}
	sealed, err := read(ctx, &p.row, l)
	if missing(err) && l.object.Kind == KindLog {
		moved, ferr := r.follow(ctx, p, l)
		if ferr != nil {
			return nil, ferr
		}
		if moved != nil {
			l = moved
			sealed, err = read(ctx, &p.row, l)
		}
	}
	if err != nil {
		return nil, err
	}
	return decrypt(l.object, &p.row, sealed, r.identities)
}

// missing reports whether err says that a listed object is gone.
func missing(err error) bool {
	b, ok := errors.AsType[*BadObjectError](err)
	return ok && errors.Is(b.Err, fs.ErrNotExist)
}

// follow looks for a piece that is no longer at its old location. It returns nil if no object has the piece.
func (r *reader) follow(ctx context.Context, p *stored, old *location) (*location, error) {
	c, err := list(ctx, r.place, prefix(old.object.Store, old.object.Timeline))
	if err != nil || len(c.Stores) == 0 {
		return nil, err
	}
	for _, o := range c.Stores[0].Timelines[0].Logs {
		if o.From.Position > p.From.Position || o.To.Position < p.To.Position {
			continue
		}
		t, err := readTable(ctx, r.place, o, tableRead)
		if _, isBad := errors.AsType[*BadObjectError](err); isBad {
			continue
		}
		if err != nil {
			return nil, err
		}
		var found *location
		r.mu.Lock()
		if r.merged == nil {
			r.merged = map[row]*location{}
		}
		for i, l := range t.locations() {
			if r.merged[t.rows[i].row] = &l; t.rows[i].row == p.row {
				found = &l
			}
		}
		r.mu.Unlock()
		if found != nil {
			return found, nil
		}
	}
	return nil, nil
}

// A request to a bucket takes as long as a megabyte of its answer, and a merged object has up to a thousand small value blocks. So a reader
// fetches neighbouring blocks together, and ahead of their use.

// extentBytes is the least size of an extent, unless its object has fewer values.
const extentBytes = 8 << 20

// cachedExtents limits the bytes of the extents in memory. It does not shrink with the memory limit: extents that are read together would
// evict each other, and be downloaded again for each block.
const cachedExtents = 64 << 20

// cacheBytes limits what a reader keeps by choice: the decoded blocks of a View, and the extents that come with an object's table.
func cacheBytes() int64 { return int64(machine.ScaledToMemory(64 << 20)) }

// aheadBytes limits the extents that one caller fetches before it needs them.
func aheadBytes() int64 { return cacheBytes() * 3 / 8 }

// keptMetas limits the meta blocks that a reader keeps for good. That is enough for some hundred thousand entries.
func keptMetas() int64 { return cacheBytes() / 4 }

// extent is a range of an object, as it is stored. It holds all meta blocks, or some whole value blocks.
type extent struct {
	object   *Object
	at, size int64

	// extentCache.mu guards the other fields.
	data    []byte
	unread  int64         // the bytes of data that nobody has taken yet
	loading chan struct{} // closed when the fetch ends; nil if there is none
	fetches int           // since the last true result of refetched
	cached  *containerlist.Element
}

// locations returns where the pieces of a table are.
func (t *table) locations() []location {
	all := make([]location, len(t.rows))
	var metas, e *extent
	for i, r := range t.rows {
		if i == 0 {
			metas = &extent{object: t.object, at: r.metasAt, size: r.valuesAt - r.metasAt}
		}
		if e == nil || e.size >= extentBytes && t.object.Size-r.valuesAt >= extentBytes {
			e = &extent{object: t.object, at: r.valuesAt}
		}
		e.size += r.Values.Size
		all[i] = location{t.object, r.metasAt, r.valuesAt, metas, e}
	}
	return all
}

// extentCache keeps an extent until all of it was taken, or newer ones need the room. The zero value is ready.
type extentCache struct {
	mu    sync.Mutex
	order containerlist.List // of *extent; the last one was used last
	bytes int64
}

// load returns the bytes of an extent. Concurrent callers share one fetch. If that fails, the next caller tries again.
func (c *extentCache) load(ctx context.Context, place destination.Target, e *extent) ([]byte, error) {
	for {
		data, other := c.claim(e)
		switch {
		case data != nil:
			return data, nil
		case other == nil:
			return c.fetch(ctx, place, e)
		}
		select {
		case <-other:
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
}

// claim returns a cached extent, or the channel of another caller's fetch. If both are nil, the caller must call fetch.
func (c *extentCache) claim(e *extent) (data []byte, other <-chan struct{}) {
	c.mu.Lock()
	defer c.mu.Unlock()
	other = e.loading
	if e.data != nil {
		c.order.MoveToBack(e.cached)
	} else if other == nil {
		e.loading = make(chan struct{})
	}
	return e.data, other
}

func (c *extentCache) fetch(ctx context.Context, place destination.Target, e *extent) ([]byte, error) {
	defer func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		close(e.loading)
		e.loading = nil
	}()
	data, err := readRange(ctx, place, e.object, e.at, e.size)
	c.add(e, data)
	return data, err
}

// add keeps the bytes of an extent that is not in memory.
func (c *extentCache) add(e *extent, data []byte) {
	if len(data) == 0 {
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	for c.bytes += e.size; c.bytes > cachedExtents && c.order.Len() > 0; {
		c.drop(c.order.Front().Value.(*extent))
	}
	e.data, e.unread, e.cached = data, e.size, c.order.PushBack(e)
	e.fetches++
}

func (c *extentCache) size() int {
	c.mu.Lock()
	defer c.mu.Unlock()
	return int(c.bytes)
}

// refetched reports to one caller that an extent had to be fetched again.
func (c *extentCache) refetched(e *extent) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if e.fetches < 2 {
		return false
	}
	e.fetches = 0
	return true
}

// taken notes that so many bytes of an extent are no longer needed.
func (c *extentCache) taken(e *extent, bytes int64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if e.unread -= bytes; e.unread <= 0 && e.data != nil {
		c.drop(e)
	}
}

// leave drops the extents of a piece that the next piece does not need. It is for a caller that reads in order, and skips some blocks.
func (c *extentCache) leave(piece, next *stored) {
	if e := piece.metaExtent; e != next.metaExtent {
		c.taken(e, e.size)
	}
	if e := piece.extent; e != next.extent {
		c.taken(e, e.size)
	}
}

func (c *extentCache) drop(e *extent) {
	c.order.Remove(e.cached)
	c.bytes -= e.size
	e.data, e.cached = nil, nil
}

// prefetch fetches extents in the background, for a caller that reads pieces in a known order.
type prefetch struct {
	extents []*extent // from the one that the caller reads now
	begun   int       // how many of them were begun
	fetch   func(*extent)
	// stop ends the fetches, and waits for them.
	stop func()
}

// extentsOf returns the extents that are needed for the entries and values of the pieces, in order.
func extentsOf(pieces []*stored) (extents []*extent) {
	var metas *extent
	for _, p := range pieces {
		if p.metas == nil && p.metaExtent != metas {
			metas = p.metaExtent
			extents = append(extents, metas)
		}
		extents = append(extents, p.extent)
	}
	return extents
}

func (r *reader) prefetch(ctx context.Context, extents []*extent) *prefetch {
	p := &prefetch{extents: slices.Compact(extents)}
	ctx, cancel := context.WithCancel(ctx)
	var running sync.WaitGroup
	p.fetch = func(e *extent) {
		// The goroutine may start late. Without the claim it would then fetch an extent that the caller has read and dropped.
		if data, other := r.extents.claim(e); data != nil || other != nil {
			return
		}
		running.Go(func() {
			defer contain.Catch(ctx)
			_, _ = r.extents.fetch(ctx, r.place, e) // the caller meets the failure itself
		})
	}
	p.stop = func() {
		cancel()
		running.Wait()
	}
	return p
}

// reach says that the caller now reads this extent.
func (p *prefetch) reach(e *extent) {
	passed := slices.Index(p.extents, e)
	if passed < 0 {
		return
	}
	p.extents, p.begun = p.extents[passed:], max(p.begun-passed, 1)
	var ahead int64
	for i := 1; i < min(len(p.extents), parallelReads); i++ {
		if ahead += p.extents[i].size; ahead > aheadBytes() {
			return
		}
		if i == p.begun {
			p.fetch(p.extents[i])
			p.begun++
		}
	}
}

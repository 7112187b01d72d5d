package archive

import (
	containerlist "container/list"
	"context"
	"slices"
	"sync"

	"github.com/keelson-io/keelson/backup"
	"github.com/keelson-io/keelson/internal/base/contain"
	"github.com/keelson-io/keelson/internal/base/memlimit"
)

// A request to a bucket takes as long as a megabyte of its answer, and a merged object has up to a thousand small value blocks. So a reader
// fetches neighbouring blocks together, and ahead of their use.

// extentBytes is the least size of an extent, unless its object has fewer values.
const extentBytes = 8 << 20

// cachedExtents limits the bytes of the extents in memory. It does not shrink with the memory limit: extents that are read together would
// evict each other, and be downloaded again for each block.
const cachedExtents = 64 << 20

// cacheBytes limits what a reader keeps by choice: the decoded blocks of a View, and the extents that come with an object's table.
func cacheBytes() int64 { return int64(memlimit.Scaled(64 << 20)) }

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
func (c *extentCache) load(ctx context.Context, place backup.Target, e *extent) ([]byte, error) {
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

func (c *extentCache) fetch(ctx context.Context, place backup.Target, e *extent) ([]byte, error) {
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

package sqllog

import (
	"container/heap"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
)

// Cache keeps recently used values in memory, up to a number of bytes. Several stores may share one Cache (see Options.Cache).
// A Cache is safe for concurrent use.
//
// It evicts with the SIEVE algorithm (Zhang and others, NSDI 2024). A cache hit only marks the value as visited, so a read lock is
// enough. A cursor (the "hand") moves from the oldest value to the newest, and evicts the first value that is not marked. One long scan
// does not empty the cache.
type Cache struct {
	shards [cacheShards]shard
}

// cacheShare is one store's part of a Cache. It finds that store's values by log position.
//
//   - A store finds only its own values: each store has its own maps and lists. Only the limit is common.
//   - A value is in its owner's list exactly if it is in its owner's map. The shard's lock guards both.
//   - A closed share holds no values, and takes no new ones.
type cacheShare struct {
	cache *Cache
	parts [cacheShards]cachePart
}

// cachePart holds the values of one store in one shard.
type cachePart struct {
	values               map[int64]*cached // by log position; nil once the share is closed
	newest, oldest, hand *cached
	used                 int
	at                   int // the index in shard.parts, if used is not 0
}

const (
	cacheShards   = 16
	entryOverhead = 96 // approximate bytes of bookkeeping per value
)

type shard struct {
	mu    sync.RWMutex
	limit int
	used  int
	parts largestFirst // the parts that have values

	retired      []retired // oldest first
	retiredBytes int
}

// retired is a cached value that a newer version has replaced.
type retired struct {
	entry *cached // may have left the cache already
	cost  int
}

type cached struct {
	owner        *cachePart
	position     int64
	value        []byte
	visited      atomic.Bool
	newer, older *cached
}

// NewCache returns a cache that holds at most the given number of bytes, for all its stores together.
func NewCache(bytes int) *Cache {
	c := new(Cache)
	for i := range c.shards {
		c.shards[i].limit = bytes / cacheShards
	}
	return c
}

// share returns a new, empty share of c.
func (c *Cache) share() *cacheShare {
	share := &cacheShare{cache: c}
	for i := range share.parts {
		share.parts[i].values = map[int64]*cached{}
	}
	return share
}

// shard returns the shard of a position, and the store's part of that shard. The part must be used only under the shard's lock.
func (c *cacheShare) shard(position int64) (*shard, *cachePart) {
	i := uint64(position) % cacheShards
	return &c.cache.shards[i], &c.parts[i]
}

// get returns the value at a position. The caller must not modify it.
func (c *cacheShare) get(position int64) ([]byte, bool) {
	s, p := c.shard(position)
	s.mu.RLock()
	defer s.mu.RUnlock()
	e, ok := p.values[position]
	if !ok {
		return nil, false
	}
	if !e.visited.Load() {
		e.visited.Store(true)
	}
	return e.value, true
}

// put stores the value and takes ownership of it. A value that would fill more than an eighth of its shard is skipped.
func (c *cacheShare) put(position int64, value []byte) {
	s, p := c.shard(position)
	cost := len(value) + entryOverhead
	if cost > s.limit/8 {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if _, ok := p.values[position]; ok || p.values == nil {
		return
	}
	for s.used+cost > s.limit && len(s.parts) > 0 {
		s.evict()
	}
	e := &cached{owner: p, position: position, value: value, older: p.newest}
	if p.newest != nil {
		p.newest.newer = e
	} else {
		p.oldest = e
	}
	p.newest = e
	p.values[position] = e
	s.add(p, cost)
}

// suits reports whether the values of one read are worth caching: each one fits, and together they take at most a sixteenth of the cache.
func (c *cacheShare) suits(values [][]byte) bool {
	limit, total := c.cache.shards[0].limit, 0
	for _, v := range values {
		cost := len(v) + entryOverhead
		if total += cost; cost > limit/8 || total > limit {
			return false
		}
	}
	return true
}

// admitOneIn is how many reads a full cache lets pass for each one that it takes. Caching a value that nobody reads again costs a copy
// and an eviction. A value that is read often soon gets its turn.
const admitOneIn = 8

// admits reports whether a read that begins with this position should fill the cache.
func (c *cacheShare) admits(position int64) bool {
	s, _ := c.shard(position)
	s.mu.RLock()
	defer s.mu.RUnlock()
	return s.used <= s.limit-s.limit/8 || rand.N(admitOneIn) == 0
}

func (c *cacheShare) drop(position int64) {
	s, p := c.shard(position)
	s.mu.Lock()
	defer s.mu.Unlock()
	if e, ok := p.values[position]; ok {
		s.unlink(e)
	}
}

// retire records that the value at a position was replaced. Watchers need a replaced value right away, as prev_kv, but later reads are
// rare. So replaced values may take only an eighth of the cache, and the oldest ones are dropped.
func (c *cacheShare) retire(position int64) {
	s, p := c.shard(position)
	s.mu.Lock()
	defer s.mu.Unlock()
	e, ok := p.values[position]
	if !ok {
		return
	}
	cost := len(e.value) + entryOverhead
	s.retired = append(s.retired, retired{e, cost})
	for s.retiredBytes += cost; s.retiredBytes > s.limit/8; s.retired = s.retired[1:] {
		oldest := s.retired[0]
		s.retired[0] = retired{}
		s.retiredBytes -= oldest.cost
		if e, ok := oldest.entry.owner.values[oldest.entry.position]; ok {
			s.unlink(e)
		}
	}
}

// close removes the store's values from the cache.
func (c *cacheShare) close() {
	for i := range c.parts {
		s, p := &c.cache.shards[i], &c.parts[i]
		s.mu.Lock()
		for p.oldest != nil {
			s.unlink(p.oldest)
		}
		p.values = nil
		// Forget the store's replaced values. Their records would keep the share in memory.
		s.retired = slices.DeleteFunc(s.retired, func(r retired) bool {
			if r.entry.owner != p {
				return false
			}
			s.retiredBytes -= r.cost
			return true
		})
		s.mu.Unlock()
	}
}

// evict removes a value of the store that has the most in the shard. So a store may use the room that the others leave, but no store
// loses a value while it has less than an equal share.
func (s *shard) evict() {
	p := s.parts[0]
	e := p.hand
	if e == nil {
		e = p.oldest
	}
	for e.visited.Load() {
		e.visited.Store(false)
		if e = e.newer; e == nil {
			e = p.oldest
		}
	}
	p.hand = e
	s.unlink(e)
}

func (s *shard) unlink(e *cached) {
	p := e.owner
	if p.hand == e {
		p.hand = e.newer
	}
	if e.newer != nil {
		e.newer.older = e.older
	} else {
		p.newest = e.older
	}
	if e.older != nil {
		e.older.newer = e.newer
	} else {
		p.oldest = e.newer
	}
	delete(p.values, e.position)
	s.add(p, -len(e.value)-entryOverhead)
	e.value, e.newer, e.older = nil, nil, nil // s.retired may still refer to e
}

// add records that a part has grown or shrunk.
func (s *shard) add(p *cachePart, bytes int) {
	s.used += bytes
	switch p.used += bytes; p.used {
	case bytes:
		heap.Push(&s.parts, p)
	case 0:
		heap.Remove(&s.parts, p.at)
	default:
		heap.Fix(&s.parts, p.at)
	}
}

// largestFirst is a heap of parts.
type largestFirst []*cachePart

func (h largestFirst) Len() int           { return len(h) }
func (h largestFirst) Less(i, j int) bool { return h[i].used > h[j].used }
func (h largestFirst) Swap(i, j int) {
	h[i], h[j] = h[j], h[i]
	h[i].at, h[j].at = i, j
}

// Push implements heap.Interface.
func (h *largestFirst) Push(x any) {
	p := x.(*cachePart)
	p.at, *h = len(*h), append(*h, p)
}

// Pop implements heap.Interface.
func (h *largestFirst) Pop() any {
	last := len(*h) - 1
	p := (*h)[last]
	*h = slices.Delete(*h, last, last+1)
	return p
}

package sqllog

import (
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
//	C1  A store finds only its own values: each store has its own maps. Only the order of eviction and the limit are common.
//	C2  A value is in its shard's list exactly if it is in its owner's map. The shard's lock guards both.
//	C3  A closed share holds no values, and takes no new ones.
type cacheShare struct {
	cache  *Cache
	values [cacheShards]valueMap // nil once the share is closed
}

// valueMap holds the values of one store in one shard, by log position.
type valueMap map[int64]*cached

const (
	cacheShards   = 16
	entryOverhead = 96 // approximate bytes of bookkeeping per value
)

type shard struct {
	mu     sync.RWMutex
	limit  int
	used   int
	newest *cached
	oldest *cached
	hand   *cached

	retired      []retired // oldest first
	retiredBytes int
}

// retired is a cached value that a newer version has replaced.
type retired struct {
	entry *cached // may have left the cache already
	cost  int
}

type cached struct {
	owner        valueMap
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
	for i := range share.values {
		share.values[i] = valueMap{}
	}
	return share
}

// shard returns the shard of a position, and the store's map for that shard. The map must be used only under the shard's lock.
func (c *cacheShare) shard(position int64) (*shard, *valueMap) {
	i := uint64(position) % cacheShards
	return &c.cache.shards[i], &c.values[i]
}

// get returns the value at a position. The caller must not modify it.
func (c *cacheShare) get(position int64) ([]byte, bool) {
	s, values := c.shard(position)
	s.mu.RLock()
	defer s.mu.RUnlock()
	e, ok := (*values)[position]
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
	s, values := c.shard(position)
	cost := len(value) + entryOverhead
	if cost > s.limit/8 {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if _, ok := (*values)[position]; ok || *values == nil {
		return
	}
	for s.used+cost > s.limit && s.oldest != nil {
		s.evict()
	}
	e := &cached{owner: *values, position: position, value: value, older: s.newest}
	if s.newest != nil {
		s.newest.newer = e
	} else {
		s.oldest = e
	}
	s.newest = e
	(*values)[position] = e
	s.used += cost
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

func (c *cacheShare) drop(position int64) {
	s, values := c.shard(position)
	s.mu.Lock()
	defer s.mu.Unlock()
	if e, ok := (*values)[position]; ok {
		s.unlink(e)
	}
}

// retire records that the value at a position was replaced. Watchers need a replaced value right away, as prev_kv, but later reads are
// rare. So replaced values may take only an eighth of the cache, and the oldest ones are dropped.
func (c *cacheShare) retire(position int64) {
	s, values := c.shard(position)
	s.mu.Lock()
	defer s.mu.Unlock()
	e, ok := (*values)[position]
	if !ok {
		return
	}
	cost := len(e.value) + entryOverhead
	s.retired = append(s.retired, retired{e, cost})
	for s.retiredBytes += cost; s.retiredBytes > s.limit/8; s.retired = s.retired[1:] {
		oldest := s.retired[0]
		s.retired[0] = retired{}
		s.retiredBytes -= oldest.cost
		if e, ok := oldest.entry.owner[oldest.entry.position]; ok {
			s.unlink(e)
		}
	}
}

// close removes the store's values from the cache.
func (c *cacheShare) close() {
	for i := range c.values {
		s := &c.cache.shards[i]
		s.mu.Lock()
		for _, e := range c.values[i] {
			s.unlink(e)
		}
		c.values[i] = nil
		// Forget the replaced values whose owner has no values left. Their records would keep that owner's map in memory.
		s.retired = slices.DeleteFunc(s.retired, func(r retired) bool {
			if len(r.entry.owner) > 0 {
				return false
			}
			s.retiredBytes -= r.cost
			return true
		})
		s.mu.Unlock()
	}
}

func (s *shard) evict() {
	e := s.hand
	if e == nil {
		e = s.oldest
	}
	for e.visited.Load() {
		e.visited.Store(false)
		if e = e.newer; e == nil {
			e = s.oldest
		}
	}
	s.hand = e
	s.unlink(e)
}

func (s *shard) unlink(e *cached) {
	if s.hand == e {
		s.hand = e.newer
	}
	if e.newer != nil {
		e.newer.older = e.older
	} else {
		s.newest = e.older
	}
	if e.older != nil {
		e.older.newer = e.newer
	} else {
		s.oldest = e.newer
	}
	delete(e.owner, e.position)
	s.used -= len(e.value) + entryOverhead
	e.value, e.newer, e.older = nil, nil, nil // s.retired may still refer to e
}

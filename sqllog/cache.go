package sqllog

import (
	"sync"
	"sync/atomic"
)

// cache keeps recently used values by log position, up to a number of bytes. It evicts with the SIEVE algorithm (Zhang and others, NSDI
// 2024). A cache hit only marks the value as visited, so a read lock is enough. A cursor (the "hand") moves from the oldest value to the
// newest, and evicts the first value that is not marked. One long scan does not empty the cache.
type cache struct {
	shards [cacheShards]shard
}

const (
	cacheShards   = 16
	entryOverhead = 96 // approximate bytes of bookkeeping per value
)

type shard struct {
	mu     sync.RWMutex
	limit  int
	used   int
	values map[int64]*cached
	newest *cached
	oldest *cached
	hand   *cached

	retired      []retired // oldest first
	retiredBytes int
}

// retired is a cached value that a newer version has replaced.
type retired struct {
	position int64
	cost     int
}

type cached struct {
	position     int64
	value        []byte
	visited      atomic.Bool
	newer, older *cached
}

func newCache(bytes int) *cache {
	c := new(cache)
	for i := range c.shards {
		c.shards[i].limit = bytes / cacheShards
		c.shards[i].values = make(map[int64]*cached)
	}
	return c
}

func (c *cache) shard(position int64) *shard { return &c.shards[uint64(position)%cacheShards] }

// get returns the value at a position. The caller must not modify it.
func (c *cache) get(position int64) ([]byte, bool) {
	s := c.shard(position)
	s.mu.RLock()
	defer s.mu.RUnlock()
	e, ok := s.values[position]
	if !ok {
		return nil, false
	}
	if !e.visited.Load() {
		e.visited.Store(true)
	}
	return e.value, true
}

// put stores the value and takes ownership of it. A value that would fill more than an eighth of its shard is skipped.
func (c *cache) put(position int64, value []byte) {
	s := c.shard(position)
	cost := len(value) + entryOverhead
	if cost > s.limit/8 {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if _, ok := s.values[position]; ok {
		return
	}
	for s.used+cost > s.limit && s.oldest != nil {
		s.evict()
	}
	e := &cached{position: position, value: value, older: s.newest}
	if s.newest != nil {
		s.newest.newer = e
	} else {
		s.oldest = e
	}
	s.newest = e
	s.values[position] = e
	s.used += cost
}

func (c *cache) drop(position int64) {
	s := c.shard(position)
	s.mu.Lock()
	defer s.mu.Unlock()
	if e, ok := s.values[position]; ok {
		s.unlink(e)
	}
}

// retire records that the value at a position was replaced. Watchers need a replaced value right away, as prev_kv, but later reads are
// rare. So replaced values may take only an eighth of the cache, and the oldest ones are dropped.
func (c *cache) retire(position int64) {
	s := c.shard(position)
	s.mu.Lock()
	defer s.mu.Unlock()
	e, ok := s.values[position]
	if !ok {
		return
	}
	cost := len(e.value) + entryOverhead
	s.retired = append(s.retired, retired{position, cost})
	for s.retiredBytes += cost; s.retiredBytes > s.limit/8; s.retired = s.retired[1:] {
		s.retiredBytes -= s.retired[0].cost
		if e, ok := s.values[s.retired[0].position]; ok {
			s.unlink(e)
		}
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
	delete(s.values, e.position)
	s.used -= len(e.value) + entryOverhead
}

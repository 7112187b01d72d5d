package sqllog

import (
	"fmt"
	"strings"
	"sync"
	"testing"

	"github.com/keelson-io/keelson/drivers/memory"
)

// held returns the bytes of the values in the cache, and the bytes that count as replaced. It checks the shards' totals.
func (c *Cache) held(t *testing.T) (used, replaced int) {
	t.Helper()
	for i := range c.shards {
		s, listed, retired := &c.shards[i], 0, 0
		for _, p := range s.parts {
			for e := p.oldest; e != nil; e = e.newer {
				if listed += len(e.value) + entryOverhead; p.values[e.position] != e {
					t.Errorf("the value at %d is not in its owner's map", e.position)
				}
			}
		}
		for _, r := range s.retired {
			retired += r.cost
		}
		if listed != s.used || retired != s.retiredBytes {
			t.Errorf("shard %d lists %d and %d bytes, but counts %d and %d", i, listed, retired, s.used, s.retiredBytes)
		}
		used, replaced = used+listed, replaced+retired
	}
	return used, replaced
}

// TestStoresShareCache: stores that use the same positions get their own values, and stay under one limit together.
func TestStoresShareCache(t *testing.T) {
	const size, keys = 128 << 10, 200
	cache := NewCache(size)
	var stores []*server
	var wg sync.WaitGroup
	for _, name := range []string{"a", "b", "c"} {
		s := start(t, memory.NewDatabase(), func(o *Options) { o.Cache = cache })
		stores = append(stores, s)
		wg.Go(func() {
			for i := range 2 * keys {
				key := fmt.Sprint(i % keys)
				want := fmt.Sprint(i, strings.Repeat(name, 500))
				if _, err := s.do(put(key, want)); err != nil {
					t.Error(err)
					return
				}
				got, err := s.Values(t.Context(), []int64{s.Index().End.Position})
				if err != nil || string(got[0]) != want {
					t.Errorf("store %s, put %d: got %.10q, %v", name, i, got, err)
					return
				}
			}
		})
	}
	wg.Wait()
	if used, _ := cache.held(t); used > size || used < size/2 {
		t.Errorf("the cache holds %d bytes, want between %d and %d", used, size/2, size)
	}
	for _, s := range stores {
		s.Close()
	}
	if used, replaced := cache.held(t); used != 0 || replaced != 0 {
		t.Errorf("closed stores still hold %d bytes, and %d of replaced values", used, replaced)
	}
}

// TestCloseGivesShareBack: Close removes the values of one store only, and that store caches nothing afterwards.
func TestCloseGivesShareBack(t *testing.T) {
	cache := NewCache(1 << 20)
	shared := func(o *Options) { o.Cache = cache }
	stays, ends := start(t, memory.NewDatabase(), shared), start(t, memory.NewDatabase(), shared)
	stays.must(put("k", "old"))
	stays.must(put("k", "stays"))
	wantUsed, wantReplaced := cache.held(t)
	ends.must(put("k", "old"))
	ends.must(put("k", "ends"))
	ends.Close()
	ends.Close()
	if got := ends.get("k") + " " + stays.get("k"); got != "ends stays" {
		t.Errorf("got %q, want %q", got, "ends stays")
	}
	if used, replaced := cache.held(t); used != wantUsed || replaced != wantReplaced {
		t.Errorf("the cache holds %d and %d bytes, want %d and %d", used, replaced, wantUsed, wantReplaced)
	}
}

func TestCacheBytes(t *testing.T) {
	const size = 32 << 10
	s := start(t, memory.NewDatabase(), func(o *Options) { o.CacheBytes = size })
	for i := range 400 {
		s.must(put(fmt.Sprint(i), strings.Repeat("v", 100)))
	}
	if used, _ := s.cache.cache.held(t); used > size || used < size/2 {
		t.Errorf("the cache holds %d bytes, want between %d and %d", used, size/2, size)
	}
}

func TestCacheKeepsFewReplacedValues(t *testing.T) {
	const size, last = 1 << 20, 5000
	c := NewCache(size).share()
	value := make([]byte, 1000)
	c.put(1, value) // never replaced
	c.put(2, value)
	for position := int64(3); position <= last; position++ {
		c.put(position, value)
		c.retire(position - 1)
	}
	kept := 0
	for position := int64(2); position < last; position++ {
		if _, ok := c.get(position); ok {
			kept += len(value)
		}
	}
	if kept > size/8 {
		t.Errorf("%d bytes of replaced values are kept, want at most %d", kept, size/8)
	}
	for _, position := range []int64{1, last - 1, last} {
		if _, ok := c.get(position); !ok {
			t.Errorf("the value at %d is gone", position)
		}
	}
}

// A store that floods the cache takes nothing from one that has little, and gives way to one that comes later.
func TestCacheIsFair(t *testing.T) {
	const size = 1 << 20
	cache, value := NewCache(size), make([]byte, 1000)
	quiet, flood, late := cache.share(), cache.share(), cache.share()
	fill := func(c *cacheShare, from, to int64) {
		for position := from; position < to; position++ {
			c.put(position, value)
		}
	}
	fill(quiet, 0, 200)
	fill(flood, 0, 5000)
	fill(late, 0, 200)
	fill(flood, 5000, 10000)
	for position := range int64(200) {
		_, first := quiet.get(position)
		if _, second := late.get(position); !first || !second {
			t.Fatalf("the value at %d is cached for the quiet store: %t, for the late one: %t", position, first, second)
		}
	}
	if used, _ := cache.held(t); used > size || used < size*9/10 {
		t.Errorf("the cache holds %d bytes, want nearly %d", used, size)
	}
}

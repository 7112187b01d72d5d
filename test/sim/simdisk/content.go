package simdisk

import (
	"maps"
	"math/rand/v2"
	"slices"
)

const (
	sectorBytes = 512  // a disk writes so much atomically
	blockBytes  = 4096 // flash rewrites so much when one byte changes
)

// A sector never changes, so contents share it. Nil stands for zeros.
type sector [sectorBytes]byte

func (s *sector) bytes() sector {
	if s == nil {
		return sector{}
	}
	return *s
}

func newSector(b sector) *sector {
	if b == (sector{}) {
		return nil
	}
	return new(b)
}

// sectors holds the sectors of a file that are not all zeros, by number.
type sectors map[int64]*sector

func (m sectors) set(i int64, s *sector) {
	if s == nil {
		delete(m, i)
	} else {
		m[i] = s
	}
}

// cut clears all bytes from an offset on.
func (m sectors) cut(offset int64) {
	last := offset / sectorBytes
	maps.DeleteFunc(m, func(i int64, _ *sector) bool { return i > last })
	b := m[last].bytes()
	clear(b[offset%sectorBytes:])
	m.set(last, newSector(b))
}

// content is the state of a file. It does no I/O.
type content struct {
	cached, durable   sectors // what a read returns, and what is certainly on the disk
	size, durableSize int64

	sizes    []int64             // the lengths since the last sync
	versions map[int64][]*sector // what else each sector may hold after a power cut
	dirty    map[int64]bool      // the sectors that the next sync writes
}

// newContent returns a durable file of zeros.
func newContent(size int64) *content {
	return &content{cached: sectors{}, durable: sectors{}, size: size, durableSize: size, versions: map[int64][]*sector{}, dirty: map[int64]bool{}}
}

func (c *content) clone() *content {
	out := *c
	out.cached, out.durable = maps.Clone(c.cached), maps.Clone(c.durable)
	out.sizes, out.versions, out.dirty = slices.Clone(c.sizes), maps.Clone(c.versions), maps.Clone(c.dirty)
	for i, v := range out.versions {
		out.versions[i] = slices.Clone(v)
	}
	return &out
}

func (c *content) put(i int64, s *sector) {
	c.cached.set(i, s)
	c.versions[i] = append(c.versions[i], s)
	c.dirty[i] = true
}

func (c *content) write(p []byte, offset int64) {
	if len(p) > 0 {
		c.resize(max(c.size, offset+int64(len(p))))
	}
	for len(p) > 0 {
		b := c.cached[offset/sectorBytes].bytes()
		n := copy(b[offset%sectorBytes:], p)
		c.put(offset/sectorBytes, newSector(b))
		p, offset = p[n:], offset+int64(n)
	}
}

func (c *content) resize(size int64) {
	if size == c.size {
		return
	}
	if size < c.size {
		for _, m := range []sectors{c.cached, c.durable} {
			for i := range m {
				if i*sectorBytes >= size {
					c.put(i, nil)
				}
			}
		}
	}
	// The file system fills the rest of the last block with zeros, and so writes that block.
	if end := min(size, c.size); end%blockBytes != 0 {
		b := c.cached[end/sectorBytes].bytes()
		clear(b[end%sectorBytes:])
		c.put(end/sectorBytes, newSector(b))
	}
	c.size = size
	c.sizes = append(c.sizes, size)
}

func (c *content) sync() {
	for i := range c.dirty {
		c.durable.set(i, c.cached[i])
		delete(c.versions, i)
	}
	maps.DeleteFunc(c.versions, func(i int64, _ []*sector) bool { return i*sectorBytes >= c.size })
	if len(c.versions) == 0 {
		c.versions = map[int64][]*sector{} // a map that was once large stays slow to range over
	}
	if c.size < c.durableSize {
		c.durable.cut(c.size)
	}
	c.durableSize, c.sizes, c.dirty = c.size, nil, map[int64]bool{}
}

// syncAll also writes the sectors that a failed sync has marked as clean.
func (c *content) syncAll() {
	for i := range c.versions {
		c.dirty[i] = true
	}
	c.sync()
}

// failSync marks all sectors as clean. Some may leave the cache, so that reads return the durable bytes. It returns their numbers.
func (c *content) failSync(r *rand.Rand) (evicted []int64) {
	clear(c.dirty)
	if r.IntN(2) == 0 {
		return nil
	}
	for _, i := range slices.Sorted(maps.Keys(c.versions)) {
		if i*sectorBytes < c.size && r.IntN(2) == 0 {
			c.cached.set(i, c.durable[i])
			evicted = append(evicted, i)
		}
	}
	c.cached.cut(c.size)
	return evicted
}

func (c *content) flip(offset int64, bit uint) {
	flipped := func(s *sector) *sector {
		b := s.bytes()
		b[offset%sectorBytes] ^= 1 << bit
		return newSector(b)
	}
	i := offset / sectorBytes
	c.cached.set(i, flipped(c.cached[i]))
	if offset < c.durableSize {
		c.durable.set(i, flipped(c.durable[i]))
	}
	for k, s := range c.versions[i] {
		c.versions[i][k] = flipped(s)
	}
}

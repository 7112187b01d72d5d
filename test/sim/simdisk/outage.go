package simdisk

import (
	"maps"
	"math/rand/v2"
	"slices"
)

// An outage chooses what one loss of power leaves.
type outage struct {
	rand   *rand.Rand
	chance int // that an unsynced change survives, in percent
	damage damage
}

// damage is what flash leaves in a block that it was writing.
type damage int

const (
	unharmed damage = iota
	zeros
	ones
	garbage
	patchy // garbage in some sectors of some blocks
)

func newOutage(how Loss, r *rand.Rand) outage {
	o := outage{rand: r, chance: 50 * r.IntN(3)}
	if how == FlashCut {
		o.damage = zeros + damage(r.IntN(int(patchy)))
	}
	return o
}

func (o outage) keeps() bool { return o.rand.IntN(100) < o.chance }

// strike reduces a tree to what survives. All of that is durable.
func (o outage) strike(t *tree) {
	for _, c := range t.pending {
		if o.keeps() && !slices.ContainsFunc(c, func(e edit) bool { return e.dir.durable[e.name] != e.before }) {
			for _, e := range c {
				e.apply(e.dir.durable)
			}
		}
	}
	t.pending = nil
	o.strikeNode(t.root)
}

func (o outage) strikeNode(n *node) {
	if n.content != nil {
		n.content = o.remains(n.content)
	}
	n.entries = maps.Clone(n.durable)
	for _, name := range slices.Sorted(maps.Keys(n.entries)) {
		o.strikeNode(n.entries[name])
	}
}

// remains returns what is left of a file. It uses up c.
func (o outage) remains(c *content) *content {
	out := newContent(o.length(c))
	out.durable = c.durable
	var blocks []int64
	for _, i := range slices.Sorted(maps.Keys(c.versions)) {
		if o.keeps() {
			out.durable.set(i, mostlyLast(o.rand, c.versions[i]))
		}
		if c.dirty[i] && o.damage != unharmed {
			blocks = append(blocks, i*sectorBytes/blockBytes)
		}
	}
	for _, block := range slices.Compact(blocks) {
		o.destroy(out.durable, block)
	}
	out.durable.cut(out.size)
	out.cached = maps.Clone(out.durable)
	return out
}

func (o outage) length(c *content) int64 {
	if len(c.sizes) == 0 || !o.keeps() {
		return c.durableSize
	}
	size := mostlyLast(o.rand, c.sizes)
	if growth := size - c.durableSize; growth > 0 && !o.keeps() {
		return max(c.durableSize, (size-o.rand.Int64N(growth))/sectorBytes*sectorBytes)
	}
	return size
}

func mostlyLast[T any](r *rand.Rand, history []T) T {
	if r.IntN(3) == 0 {
		return history[r.IntN(len(history))]
	}
	return history[len(history)-1]
}

func (o outage) destroy(file sectors, block int64) {
	spared := func() bool { return o.damage == patchy && o.rand.IntN(2) == 0 }
	if spared() {
		return
	}
	for at := block * blockBytes; at < (block+1)*blockBytes; at += sectorBytes {
		if spared() {
			continue
		}
		var b sector
		for i := range b {
			if o.damage == ones {
				b[i] = 0xff
			} else if o.damage != zeros {
				b[i] = byte(o.rand.Uint32())
			}
		}
		file.set(at/sectorBytes, newSector(b))
	}
}

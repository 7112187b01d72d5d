package mvcc

import (
	"cmp"
	"encoding/binary"
	"slices"
)

// pile collects changes, and gives them back in the order of their keys. Those of one key keep their order. It has no pointer for each
// change, so it costs the garbage collector nothing. The zero value is empty.
//
// Comparing two keys waits for memory twice. So the pile copies a few bytes of each key, and sorts by those. It then does the same with
// the next bytes, in each group that is still equal. It sorts a group just before its turn, so the caller finds it in the processor's cache.
type pile struct {
	blocks [][]byte // for each change the length of the key, the key, and the version
	items  []piled
	bytes  int // the memory of the changes so far
	// groups has the items that are left, the next ones last. It is set by sort.
	groups []pileGroup
}

type piled struct {
	piece         uint64
	block, offset uint32
}

// pileGroup has items whose keys are equal before the byte at depth. They are sorted by the piece that begins there.
type pileGroup struct {
	items []piled
	depth int
	final bool // the items are in their final order
}

const (
	pieceBytes = 7
	piledBytes = 16
	// A small store needs only one small block.
	firstPileBlock, maxPileBlock = 4 << 10, 1 << 20
	maxPiledInts                 = 8 * binary.MaxVarintLen64
)

func (p *pile) add(key string, v *Version) {
	last := len(p.blocks) - 1
	if need := len(key) + maxPiledInts; last < 0 || cap(p.blocks[last])-len(p.blocks[last]) < need {
		last++
		p.blocks = append(p.blocks, make([]byte, 0, max(need, min(firstPileBlock*(last+1), maxPileBlock))))
	}
	b := p.blocks[last]
	if len(p.items) == cap(p.items) {
		p.items = slices.Grow(p.items, len(p.items)) // append would grow by only a quarter
	}
	p.items = append(p.items, piled{block: uint32(last), offset: uint32(len(b))})
	b = append(binary.LittleEndian.AppendUint32(b, uint32(len(key))), key...)
	p.blocks[last] = appendInts(b, v.Main, int64(v.Sub), int64(v.Size), v.Create, v.Count, v.Lease, v.Position)
	p.bytes += len(p.blocks[last]) - int(p.items[len(p.items)-1].offset) + piledBytes
}

// at returns an item's key, and the bytes after it.
func (p *pile) at(item piled) (key, rest []byte) {
	b := p.blocks[item.block][item.offset:]
	end := 4 + binary.LittleEndian.Uint32(b)
	return b[4:end], b[end:]
}

// sort must be called between the last add and the first next.
func (p *pile) sort() { p.pushGroup(p.items, 0) }

func (p *pile) pushGroup(items []piled, depth int) {
	for i := range items {
		key, _ := p.at(items[i])
		items[i].piece = pieceOf(key[depth:])
	}
	slices.SortFunc(items, func(a, b piled) int { return cmp.Compare(a.piece, b.piece) })
	p.groups = append(p.groups, pileGroup{items: items, depth: depth})
}

// next removes the first change. The key is empty if there is none.
func (p *pile) next() (key string, v Version) {
	for len(p.groups) > 0 {
		g := &p.groups[len(p.groups)-1]
		if len(g.items) == 0 {
			p.groups = p.groups[:len(p.groups)-1]
			continue
		}
		n := 1
		for !g.final && n < len(g.items) && g.items[n].piece == g.items[0].piece {
			n++
		}
		equal := g.items[:n]
		g.items = g.items[n:]
		switch goesOn := uint8(equal[0].piece) > pieceBytes; {
		case n == 1:
			key, rest := p.at(equal[0])
			d := decoder{buf: rest}
			return stringOf(key), Version{Main: d.int(), Sub: int32(d.int()), Size: int32(d.int()), Create: d.int(), Count: d.int(), Lease: d.int(), Position: d.int()}
		case goesOn:
			p.pushGroup(equal, g.depth+pieceBytes)
		default:
			slices.SortFunc(equal, func(a, b piled) int { return cmp.Or(cmp.Compare(a.block, b.block), cmp.Compare(a.offset, b.offset)) })
			p.groups = append(p.groups, pileGroup{items: equal, final: true})
		}
	}
	return "", Version{}
}

// pieceOf returns a number that sorts like the first pieceBytes of b. Its lowest byte is the length of b, up to pieceBytes+1.
func pieceOf(b []byte) uint64 {
	if len(b) > pieceBytes {
		return binary.BigEndian.Uint64(b)&^0xff | (pieceBytes + 1)
	}
	var piece [8]byte
	piece[pieceBytes] = byte(copy(piece[:], b))
	return binary.BigEndian.Uint64(piece[:])
}

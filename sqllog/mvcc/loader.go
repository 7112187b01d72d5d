package mvcc

import (
	"cmp"
	"encoding/binary"
	"fmt"
	"slices"
	"strings"

	"github.com/keelson-io/keelson/drivers"
)

// Loader builds the index of a whole log. The result equals that of Builder.Load. A Builder walks the tree once for
// each entry, and in a large tree each step waits for memory. A Loader sorts many changes, and merges them into a new tree.
//
// A Loader is not safe for concurrent use.
type Loader struct {
	// b has everything but the keys. Those are pending, or in the tree of merged. No key is attached to a lease yet.
	b, merged *Builder
	pending   pile
	leased    bool // some key has had a lease
	treeBytes int  // roughly the memory of the tree after the last merge or digest
}

// NewLoader returns a Loader for the first entries of a log.
func NewLoader() *Loader { return &Loader{b: NewIndex().Edit(false), merged: NewIndex().Edit(false)} }

// Load takes the next entries. It does not need their values.
func (l *Loader) Load(entries []drivers.Entry) error {
	for i := range entries {
		if err := l.load(&entries[i]); err != nil {
			return fmt.Errorf("entry at position %d: %w", entries[i].Position, err)
		}
	}
	return nil
}

func (l *Loader) load(e *drivers.Entry) error {
	if !changesKeys(e.Kind) {
		return l.b.load(e)
	}
	r := &l.b.record
	if err := r.decode(e); err != nil {
		return err
	}
	for i := range r.Changes {
		c := &r.Changes[i]
		l.pending.add(c.Key, &c.Version)
		l.leased = l.leased || c.Lease != 0
		l.b.advance(c.Main, c.Position)
	}
	return nil
}

const (
	// The pending changes may take a part of the tree's memory. Each merge copies the tree. So this part decides both the peak of memory
	// and the time of a load.
	pendingPart     = 8
	minPendingBytes = 8 << 20
	// These are the sizes of a record with one version, and of a Freed.
	recordBytes, freedBytes = 64, 32
)

func (l *Loader) room() int { return max(minPendingBytes, l.treeBytes/pendingPart) }

// Due reports whether the pending changes and the superseded entries take so much memory that the caller should call Forget or Digest.
// It must not be called while a digest runs.
func (l *Loader) Due() bool { return l.pending.bytes+len(l.b.garbage)*freedBytes >= l.room() }

// LoadLean is like Load, for a caller that needs no digests. It merges the pending changes before they take much memory, and removes nothing.
func (l *Loader) LoadLean(entries []drivers.Entry) error {
	err := l.Load(entries)
	if l.pending.bytes >= l.room() {
		l.merge(&l.pending)
		l.weigh()
	}
	return err
}

// Digest returns the work that keeps a load's memory small. That function removes the superseded entries so far, as
// Builder.TakeSuperseded does, and also returns the number of keys that are left, live or not. It walks all keys.
//
// The function must be called once. It may run beside Load, and must return before the next call of Digest or Finish.
func (l *Loader) Digest() func() (freed []Freed, keys int) { return l.digest(l.b.ix.Compact) }

// Forget is like a whole Digest, but also drops the history that is not compacted. The index can then be read only at its last revision.
func (l *Loader) Forget() (keys int) {
	_, keys = l.digest(l.b.ix.Rev)()
	return keys
}

func (l *Loader) digest(compact int64) func() (freed []Freed, keys int) {
	changes, garbage := l.pending, l.b.TakeGarbage()
	l.pending = pile{}
	l.merged.ix.Compact = compact
	return func() ([]Freed, int) {
		l.merge(&changes)
		freed := append(l.merged.TakeSuperseded(0), garbage...)
		return freed, l.weigh()
	}
}

// weigh sets treeBytes, and returns the number of keys in the tree, live or not. Long keys do not count, because a merge does not copy them.
func (l *Loader) weigh() (keys int) {
	l.treeBytes = 0
	for _, leaf := range l.merged.ix.keys.leaves() {
		keys += len(leaf.vals)
		l.treeBytes += len(leaf.keys.packed) + len(leaf.vals)*recordBytes
	}
	return keys
}

// Finish returns the index. The Loader must not be used afterwards.
func (l *Loader) Finish(end drivers.End) *Index {
	l.merge(&l.pending)
	l.b.ix.keys = l.merged.ix.keys
	if l.leased {
		for key, rec := range l.b.ix.keys.items(Everything) {
			if rec.Lease != 0 {
				l.b.attach(rec.Lease, key.String())
			}
		}
	}
	return l.b.Index(end)
}

// merge moves changes into the tree. It allocates keys and records in the order of the tree, which speeds up every later walk,
// also those of the garbage collector.
func (l *Loader) merge(changes *pile) {
	if len(changes.items) == 0 {
		return
	}
	changes.sort()
	next, v := changes.next()
	var out treeWriter[record]
	// add writes the next key with all its changes. rec is its record so far.
	add := func(rec record) {
		key := next
		for ; next == key; next, v = changes.next() {
			rec = rec.with(v)
		}
		if len(key) > maxPackedKey {
			key = strings.Clone(key) // the tree would keep the pile's block
		}
		out.add(splitKey{rest: key}, rec)
	}
	// Let go of each old leaf when it is copied, so that there are never two whole trees.
	leaves := l.merged.ix.keys.leaves()
	l.merged.ix.keys = tree[record]{}
	for n, leaf := range leaves {
		leaves[n] = nil
		for i, rec := range leaf.vals {
			key := leaf.keys.at(i)
			for next != "" && key.compare(next) > 0 {
				add(record{})
			}
			if key.compare(next) == 0 {
				add(rec)
			} else {
				out.add(key, rec)
			}
		}
	}
	for next != "" {
		add(record{})
	}
	*changes = pile{}
	l.merged.ix.keys = out.tree()
}

// treeWriter builds a tree with full nodes from ascending keys. The nodes have no owner. The zero value is empty.
type treeWriter[V weighted] struct {
	leaves []*node[V]
	// These are the items of the next leaf.
	keys []splitKey
	vals []V
}

func (w *treeWriter[V]) add(key splitKey, v V) {
	if len(w.keys) == maxItems {
		w.closeLeaf()
	}
	w.keys = append(w.keys, key)
	w.vals = append(w.vals, v)
}

func (w *treeWriter[V]) closeLeaf() {
	n := &node[V]{keys: packKeys(w.keys...), vals: slices.Clone(w.vals)}
	n.sum()
	w.leaves = append(w.leaves, n)
	w.keys, w.vals = w.keys[:0], w.vals[:0]
}

func (w *treeWriter[V]) tree() tree[V] {
	if len(w.keys) == 0 {
		return tree[V]{}
	}
	w.closeLeaf()
	level := w.leaves
	for len(level) > 1 {
		var parents []*node[V]
		for kids := range slices.Chunk(level, maxItems) {
			parents = append(parents, parentOf(slices.Clone(kids)))
		}
		level = parents
	}
	return tree[V]{level[0]}
}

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

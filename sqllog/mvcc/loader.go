package mvcc

import (
	"fmt"
	"slices"

	"github.com/keelson-io/keelson/drivers"
)

// Loader builds the index of a whole log. The result equals that of Builder.Load and Builder.Settle. A Builder walks the tree once for
// each entry, and in a large tree each step waits for memory. A Loader sorts many changes, and merges them into a new tree.
//
// Only a key that has outlived its lease differs. If that ID was granted again, a Loader attaches the key.
//
// A Loader is not safe for concurrent use.
type Loader struct {
	// b has everything but the keys. Those are pending, or in the tree of merged. No key is attached to a lease yet.
	b, merged *Builder
	pending   pile
	leased    bool // some key has had a lease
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

// Digest returns the work that keeps a load's memory small. That function removes the superseded entries so far, as
// Builder.TakeSuperseded does, and also returns the number of keys that are left, live or not. It walks all keys.
//
// The function must be called once. It may run beside Load, and must return before the next call of Digest or Finish.
func (l *Loader) Digest() func() (freed []Freed, keys int) {
	changes, garbage := l.pending, l.b.TakeGarbage()
	l.pending = pile{}
	l.merged.ix.Compact = l.b.ix.Compact
	return func() ([]Freed, int) {
		l.merge(&changes)
		freed, keys := append(l.merged.TakeSuperseded(0), garbage...), 0
		for range l.merged.ix.keys.all(Everything) {
			keys++
		}
		return freed, keys
	}
}

// Finish returns the index. The Loader must not be used afterwards.
func (l *Loader) Finish(end drivers.End) *Index {
	l.merge(&l.pending)
	l.b.ix.keys = l.merged.ix.keys
	if l.leased {
		for key, rec := range l.b.ix.keys.live(Everything) {
			if rec.Lease != 0 {
				l.b.attach(rec.Lease, key)
			}
		}
	}
	l.b.Settle()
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
	var out treeWriter[*record]
	// add writes a key with all its changes. rec is its record so far, or nil. Nobody else has seen that record.
	add := func(key string, rec *record) {
		for ; next != nil && string(next) == key; next, v = changes.next() {
			if rec == nil {
				rec = new(record)
			} else {
				rec.older = push(rec.Version, rec.older)
			}
			rec.Version = v
		}
		out.add(key, rec)
	}
	for key, rec := range l.merged.ix.keys.all(Everything) {
		for next != nil && string(next) < key {
			add(string(next), nil)
		}
		add(key, rec)
	}
	for next != nil {
		add(string(next), nil)
	}
	*changes = pile{}
	l.merged.ix.keys = out.tree()
}

// treeWriter builds a tree with full nodes from ascending keys. The nodes have no owner. The zero value is empty.
type treeWriter[V weighted] struct{ leaves []*node[V] }

func (w *treeWriter[V]) add(key string, v V) {
	if len(w.leaves) == 0 || len(w.leaves[len(w.leaves)-1].keys) == maxItems {
		w.leaves = append(w.leaves, &node[V]{keys: make([]string, 0, maxItems), vals: make([]V, 0, maxItems)})
	}
	n := w.leaves[len(w.leaves)-1]
	n.keys = append(n.keys, key)
	n.vals = append(n.vals, v)
}

func (w *treeWriter[V]) tree() tree[V] {
	for level := w.leaves; len(level) > 0; {
		for _, n := range level {
			n.sum()
		}
		if len(level) == 1 {
			return tree[V]{level[0]}
		}
		var parents []*node[V]
		for kids := range slices.Chunk(level, maxItems) {
			n := &node[V]{keys: make([]string, len(kids)), kids: slices.Clone(kids)}
			for i, kid := range kids {
				n.keys[i] = kid.keys[0]
			}
			parents = append(parents, n)
		}
		level = parents
	}
	return tree[V]{}
}

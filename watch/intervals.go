package watch

import (
	"strings"

	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// intervals finds the watchers whose range contains a key. Finding m watchers among n ranges costs O((m+1) log n) on average.
// The structure is a treap (a randomized search tree) ordered by range. Each node stores the highest range end in its subtree.
// Watchers of the same range, which are common in Kubernetes, share a node. Watchers of single keys are in a map instead.
// A watcher is in at most one such structure.
type intervals struct {
	keys map[string]watchers
	root *interval
	seed uint64
}

type interval struct {
	r           mvcc.Range
	watchers    watchers
	priority    uint64
	left, right *interval
	maxEnd      string // the empty string means no upper bound
}

// watchers is a set. Each member has its index in watcher.slot.
type watchers []*watcher

func (s watchers) has(w *watcher) bool { return w.slot < len(s) && s[w.slot] == w }

func (s watchers) with(w *watcher) watchers {
	if s.has(w) {
		return s
	}
	w.slot = len(s)
	return append(s, w)
}

func (s watchers) without(w *watcher) watchers {
	if !s.has(w) {
		return s
	}
	last := len(s) - 1
	s[w.slot] = s[last]
	s[w.slot].slot = w.slot
	s[last] = nil
	return s[:last]
}

// single reports whether r holds only the key r.Start.
func single(r mvcc.Range) bool {
	key, ok := strings.CutSuffix(r.End, "\x00")
	return ok && key == r.Start
}

func less(a, b mvcc.Range) bool { return a.Start < b.Start || a.Start == b.Start && a.End < b.End }

// random returns the next node priority (xorshift64*). Random priorities keep the tree balanced.
func (t *intervals) random() uint64 {
	if t.seed == 0 {
		t.seed = 0x9e3779b97f4a7c15
	}
	t.seed ^= t.seed >> 12
	t.seed ^= t.seed << 25
	t.seed ^= t.seed >> 27
	return t.seed * 0x2545f4914f6cdd1d
}

func (t *intervals) add(w *watcher) {
	if !single(w.Range) {
		t.root = t.insert(t.root, w)
		return
	}
	if t.keys == nil {
		t.keys = make(map[string]watchers)
	}
	t.keys[w.Range.Start] = t.keys[w.Range.Start].with(w)
}

func (t *intervals) insert(n *interval, w *watcher) *interval {
	if n == nil {
		n = &interval{r: w.Range, watchers: watchers{}.with(w), priority: t.random()}
		n.update()
		return n
	}
	switch {
	case n.r == w.Range:
		n.watchers = n.watchers.with(w)
	case less(w.Range, n.r):
		if n.left = t.insert(n.left, w); n.left.priority > n.priority {
			return n.rotateRight()
		}
	default:
		if n.right = t.insert(n.right, w); n.right.priority > n.priority {
			return n.rotateLeft()
		}
	}
	n.update()
	return n
}

func (t *intervals) remove(w *watcher) {
	if !single(w.Range) {
		t.root = t.root.remove(w)
	} else if rest := t.keys[w.Range.Start].without(w); len(rest) > 0 {
		t.keys[w.Range.Start] = rest
	} else {
		delete(t.keys, w.Range.Start)
	}
}

func (n *interval) remove(w *watcher) *interval {
	switch {
	case n == nil:
		return nil
	case n.r == w.Range:
		if n.watchers = n.watchers.without(w); len(n.watchers) == 0 {
			return merge(n.left, n.right)
		}
	case less(w.Range, n.r):
		n.left = n.left.remove(w)
	default:
		n.right = n.right.remove(w)
	}
	n.update()
	return n
}

// merge joins two treaps. All ranges of the first must sort before those of the second.
func merge(a, b *interval) *interval {
	switch {
	case a == nil:
		return b
	case b == nil:
		return a
	case a.priority > b.priority:
		a.right = merge(a.right, b)
		a.update()
		return a
	}
	b.left = merge(a, b.left)
	b.update()
	return b
}

func (n *interval) rotateRight() *interval {
	l := n.left
	n.left, l.right = l.right, n
	n.update()
	l.update()
	return l
}

func (n *interval) rotateLeft() *interval {
	r := n.right
	n.right, r.left = r.left, n
	n.update()
	r.update()
	return r
}

func (n *interval) update() {
	n.maxEnd = n.r.End
	for _, kid := range [...]*interval{n.left, n.right} {
		if kid != nil && n.maxEnd != "" && (kid.maxEnd == "" || kid.maxEnd > n.maxEnd) {
			n.maxEnd = kid.maxEnd
		}
	}
}

// find calls fn for every watcher whose range holds key.
func (t *intervals) find(key string, fn func(*watcher)) {
	for _, w := range t.keys[key] {
		fn(w)
	}
	t.root.find(key, fn)
}

func (n *interval) find(key string, fn func(*watcher)) {
	for n != nil && (n.maxEnd == "" || key < n.maxEnd) {
		n.left.find(key, fn)
		if n.r.Start > key {
			return
		}
		if n.r.Contains(key) {
			for _, w := range n.watchers {
				fn(w)
			}
		}
		n = n.right
	}
}

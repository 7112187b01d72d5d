package mvcc

import (
	"encoding/binary"
	"iter"
	"slices"
	"strings"
)

// maxItems is the capacity of a node. Wide nodes make lookups cheap and copies expensive. At 32, a write to a tree of a million
// keys copies about 2 KiB.
const (
	maxItems = 32
	minItems = maxItems / 4
)

// weighted is the constraint for the values of a tree: each value has a weight. Each node stores the total weight of its subtree, so
// tree.rank needs only one walk to a leaf.
type weighted interface{ weight() int }

// tree is a copy-on-write B+tree from strings to V, ordered by bytes. Each value of type tree is a snapshot, and is safe for concurrent
// reads. A change returns a new snapshot that shares the unchanged nodes. Every change needs an [owner]. The zero tree is empty.
type tree[V weighted] struct {
	root *node[V]
}

// owner identifies the nodes that a writer has created but not yet published. The writer may change these nodes in place. After
// publishing a snapshot, the writer must use a new owner.
type owner struct{ _ byte }

type node[V weighted] struct {
	owner *owner
	total int   // the sum of the weights in this subtree
	bytes int64 // the sum of liveBytes in this subtree
	// steady is a revision after which no key of this subtree was created or deleted. It is 0 in all trees but the tree of keys.
	steady int64
	keys   keyList
	vals   []V        // leaves only, parallel to keys
	kids   []*node[V] // inner nodes only; every key in kids[i-1] < keys[i] <= every key in kids[i]
}

func (n *node[V]) leaf() bool { return n.kids == nil }

// child returns the position of the subtree in which key belongs.
func (n *node[V]) child(key string) int {
	i, found := n.keys.find(key)
	if found {
		return i
	}
	return max(i-1, 0)
}

// span returns the first and the last child of an inner node that may have keys of r.
func (n *node[V]) span(r Range) (first, last int) {
	first = n.child(r.Start)
	_, end := n.keys.within(Range{End: r.End})
	return first, max(end-1, first)
}

func (t tree[V]) get(key string) (v V, ok bool) {
	n := t.root
	if n == nil {
		return v, false
	}
	for !n.leaf() {
		n = n.kids[n.child(key)]
	}
	if i, found := n.keys.find(key); found {
		return n.vals[i], true
	}
	return v, false
}

// total is the sum of all weights.
func (t tree[V]) total() int {
	if t.root == nil {
		return 0
	}
	return t.root.total
}

// rank returns the sum of the weights of all keys that sort before the given key.
func (t tree[V]) rank(key string) int {
	n, sum := t.root, 0
	if n == nil {
		return 0
	}
	for !n.leaf() {
		c := n.child(key)
		for _, k := range n.kids[:c] {
			sum += k.total
		}
		n = n.kids[c]
	}
	before, _ := n.keys.find(key)
	for _, v := range n.vals[:before] {
		sum += v.weight()
	}
	return sum
}

// items yields every item of r in order. It is cheaper than all, for a caller that needs few of the keys.
func (t tree[V]) items(r Range) iter.Seq2[splitKey, V] {
	return func(yield func(splitKey, V) bool) { t.root.walk(r, false, yield) }
}

// all yields every item of r in order.
func (t tree[V]) all(r Range) iter.Seq2[string, V] {
	return func(yield func(string, V) bool) {
		var j joiner
		t.root.walk(r, false, func(k splitKey, v V) bool { return yield(j.join(k), v) })
	}
}

// live yields the items of r with a nonzero weight. It skips subtrees of weight zero.
func (t tree[V]) live(r Range) iter.Seq2[string, V] {
	return func(yield func(string, V) bool) {
		var j joiner
		t.root.walk(r, true, func(k splitKey, v V) bool { return yield(j.join(k), v) })
	}
}

func (n *node[V]) walk(r Range, live bool, yield func(splitKey, V) bool) bool {
	if n == nil || live && n.total == 0 {
		return true
	}
	if !n.leaf() {
		first, last := n.span(r)
		for _, kid := range n.kids[first : last+1] {
			if !kid.walk(r, live, yield) {
				return false
			}
		}
		return true
	}
	for i, end := n.keys.within(r); i < end; i++ {
		if live && n.vals[i].weight() == 0 {
			continue
		}
		if !yield(n.keys.at(i), n.vals[i]) {
			return false
		}
	}
	return true
}

// leaves returns the leaves in the order of their keys.
func (t tree[V]) leaves() []*node[V] {
	if t.root == nil {
		return nil
	}
	return t.root.appendLeaves(nil)
}

func (n *node[V]) appendLeaves(leaves []*node[V]) []*node[V] {
	if n.leaf() {
		return append(leaves, n)
	}
	for _, kid := range n.kids {
		leaves = kid.appendLeaves(leaves)
	}
	return leaves
}

// mutable returns a node that o may change: n itself or a copy of it.
func (n *node[V]) mutable(o *owner) *node[V] {
	if n.owner == o {
		return n
	}
	return &node[V]{owner: o, total: n.total, bytes: n.bytes, steady: n.steady, keys: n.keys, vals: slices.Clone(n.vals), kids: slices.Clone(n.kids)}
}

// insert is like slices.Insert, but does not double the capacity. Most nodes stay as they are for a long time.
func insert[E any](s []E, i int, e E) []E {
	if len(s) < cap(s) {
		return slices.Insert(s, i, e)
	}
	return slices.Concat(s[:i], []E{e}, s[i:])
}

// set stores v at key and returns the changed tree.
func (t tree[V]) set(o *owner, key string, v V) tree[V] {
	return t.update(o, key, func(V) V { return v })
}

// update is like set, but makes the value from the old one. That is zero for a new key.
func (t tree[V]) update(o *owner, key string, change func(old V) V) tree[V] {
	if t.root == nil {
		t.root = &node[V]{owner: o}
	}
	root := t.root.mutable(o)
	if right, _ := root.update(o, key, change); right != nil {
		root = parentOf([]*node[V]{root, right})
		root.owner = o
	}
	return tree[V]{root}
}

// parentOf returns an inner node without an owner. The node keeps the slice.
func parentOf[V weighted](kids []*node[V]) *node[V] {
	keys := make([]splitKey, 0, maxItems)
	for _, kid := range kids {
		keys = append(keys, kid.keys.at(0))
	}
	n := &node[V]{keys: packKeys(keys...), kids: kids}
	n.sum()
	return n
}

// update implements tree.update for a mutable node. It returns the new right sibling if the node was split, and the change of the sums.
func (n *node[V]) update(o *owner, key string, change func(old V) V) (right *node[V], delta use) {
	i, found := n.keys.find(key)
	switch {
	case n.leaf() && found:
		old := n.vals[i]
		n.vals[i] = change(old)
		delta = useOf(len(key), n.vals[i]).minus(useOf(len(key), old))
	case n.leaf():
		var none V
		n.keys = n.keys.replace(i, i, splitKey{rest: key})
		n.vals = insert(n.vals, i, change(none))
		delta = useOf(len(key), n.vals[i])
	default:
		if !found && i == 0 {
			n.keys = n.keys.replace(0, 1, splitKey{rest: key})
		} else if !found {
			i--
		}
		n.kids[i] = n.kids[i].mutable(o)
		right, delta = n.kids[i].update(o, key, change)
		n.steady = max(n.steady, n.kids[i].steady)
		if right != nil {
			n.steady = max(n.steady, right.steady)
			i++
			n.keys = n.keys.replace(i, i, right.keys.at(0))
			n.kids = insert(n.kids, i, right)
		}
	}
	n.add(delta)
	if n.leaf() && delta.keys != 0 {
		n.steady = max(n.steady, revisionOf(n.vals[i]))
	}
	if n.keys.len() <= maxItems {
		return nil, delta
	}
	return n.split(i), delta
}

// split moves the upper half of an overfull node into a new node. If the item that was just added is the last one, split moves only that
// item. This exception lets keys that arrive in ascending order fill their nodes completely.
func (n *node[V]) split(added int) *node[V] {
	cut := maxItems / 2
	if added == maxItems {
		cut = maxItems
	}
	right := &node[V]{owner: n.owner, keys: n.keys.replace(0, cut)}
	n.keys = n.keys.replace(cut, n.keys.len())
	if n.leaf() {
		n.vals, right.vals = slices.Clone(n.vals[:cut]), slices.Clone(n.vals[cut:])
	} else {
		n.kids, right.kids = slices.Clone(n.kids[:cut]), slices.Clone(n.kids[cut:])
	}
	n.sum()
	right.sum()
	return right
}

func (n *node[V]) sum() {
	n.total, n.bytes = 0, 0
	for i, v := range n.vals {
		n.add(useOf(n.keys.at(i).len(), v))
		n.steady = max(n.steady, revisionOf(v))
	}
	for _, k := range n.kids {
		n.add(k.use())
		n.steady = max(n.steady, k.steady)
	}
}

// del removes key and returns the changed tree.
func (t tree[V]) del(o *owner, key string) tree[V] {
	if _, ok := t.get(key); !ok {
		return t
	}
	root := t.root.mutable(o)
	root.del(o, key)
	for !root.leaf() && len(root.kids) == 1 {
		root = root.kids[0]
	}
	if root.keys.len() == 0 {
		return tree[V]{}
	}
	return tree[V]{root}
}

// del removes an existing key from a mutable node and returns the change of its sums.
func (n *node[V]) del(o *owner, key string) (delta use) {
	if n.leaf() {
		i, _ := n.keys.find(key)
		delta = delta.minus(useOf(len(key), n.vals[i]))
		n.keys, n.vals = n.keys.replace(i, i+1), slices.Delete(n.vals, i, i+1)
		n.add(delta)
		return delta
	}
	i := n.child(key)
	kid := n.kids[i].mutable(o)
	n.kids[i] = kid
	delta = kid.del(o, key)
	n.add(delta)
	if kid.keys.len() < minItems {
		n.rebalance(o, i)
	}
	return delta
}

// rebalance is called when child i is too small. If the child is empty, it is dropped. Otherwise it is merged with a neighbour,
// provided that the two together fill at most 3/4 of a node.
func (n *node[V]) rebalance(o *owner, i int) {
	if n.kids[i].keys.len() == 0 {
		n.keys, n.kids = n.keys.replace(i, i+1), slices.Delete(n.kids, i, i+1)
		return
	}
	if i == len(n.kids)-1 {
		i--
	}
	if i < 0 || n.kids[i].keys.len()+n.kids[i+1].keys.len() > maxItems*3/4 {
		return
	}
	left, right := n.kids[i].mutable(o), n.kids[i+1]
	left.keys = right.keys.replace(0, 0, left.keys.appendTo(nil, 0, left.keys.len())...)
	left.vals = append(left.vals, right.vals...)
	left.kids = append(left.kids, right.kids...)
	left.add(right.use())
	left.steady = max(left.steady, right.steady)
	n.kids[i] = left
	n.keys, n.kids = n.keys.replace(i+1, i+2), slices.Delete(n.kids, i+1, i+2)
}

// keyList holds the keys of a node: at most maxItems+1, in ascending order. It is immutable. The zero value is empty.
//
// Neighbouring keys share most of their bytes. So the list keeps their common prefix once, and all keys in one string:
//
//	n+2 offsets of 16 bits | prefix | rest of key 0 | … | rest of key n-1
//
// The offsets are the start of each part, and the end of the last one. A search waits for memory once, and not once for each key.
type keyList struct {
	packed string
	// long replaces packed if a key is longer than maxPackedKey. Each change of the list would have to copy such a key.
	long *[]string
}

const (
	offsetBytes  = 2
	maxPackedKey = 1 << 10
)

// splitKey is a key in two parts.
type splitKey struct{ prefix, rest string }

func (k splitKey) String() string { return k.prefix + k.rest }

func (k splitKey) len() int { return len(k.prefix) + len(k.rest) }

// compare is like strings.Compare.
func (k splitKey) compare(key string) int {
	if rest, ok := strings.CutPrefix(key, k.prefix); ok {
		return strings.Compare(k.rest, rest)
	}
	return strings.Compare(k.prefix, key)
}

func (k splitKey) hasPrefix(prefix string) bool {
	if rest, ok := strings.CutPrefix(prefix, k.prefix); ok {
		return strings.HasPrefix(k.rest, rest)
	}
	return strings.HasPrefix(k.prefix, prefix)
}

func (k splitKey) byteAt(i int) byte {
	if i < len(k.prefix) {
		return k.prefix[i]
	}
	return k.rest[i-len(k.prefix)]
}

// appendPart appends the key's bytes in [from, to).
func (k splitKey) appendPart(buf []byte, from, to int) []byte {
	n := len(k.prefix)
	if from < n {
		buf = append(buf, k.prefix[from:min(to, n)]...)
	}
	if to > n {
		buf = append(buf, k.rest[max(from, n)-n:to-n]...)
	}
	return buf
}

// packKeys makes a list of ascending keys. The list may refer to a key that is longer than maxPackedKey. It copies all others.
func packKeys(keys ...splitKey) keyList {
	if len(keys) == 0 {
		return keyList{}
	}
	size := 0
	for _, k := range keys {
		if k.len() > maxPackedKey {
			return listLongKeys(keys)
		}
		size += k.len()
	}
	first, last := keys[0], keys[len(keys)-1]
	shared := 0
	for shared < min(first.len(), last.len()) && first.byteAt(shared) == last.byteAt(shared) {
		shared++
	}
	offsets := (len(keys) + 2) * offsetBytes
	buf := make([]byte, offsets, offsets+size-shared*(len(keys)-1))
	binary.LittleEndian.PutUint16(buf, uint16(len(buf)))
	buf = first.appendPart(buf, 0, shared)
	for i, k := range keys {
		binary.LittleEndian.PutUint16(buf[(i+1)*offsetBytes:], uint16(len(buf)))
		buf = k.appendPart(buf, shared, k.len())
	}
	binary.LittleEndian.PutUint16(buf[offsets-offsetBytes:], uint16(len(buf)))
	return keyList{packed: stringOf(buf)}
}

func listLongKeys(keys []splitKey) keyList {
	long := make([]string, len(keys))
	for i, k := range keys {
		if long[i] = k.String(); k.len() <= maxPackedKey {
			long[i] = strings.Clone(long[i])
		}
	}
	return keyList{long: &long}
}

func (l keyList) offset(i int) int {
	return int(l.packed[i*offsetBytes]) | int(l.packed[i*offsetBytes+1])<<8
}

func (l keyList) part(i int) string { return l.packed[l.offset(i):l.offset(i+1)] }

func (l keyList) len() int {
	switch {
	case l.long != nil:
		return len(*l.long)
	case l.packed == "":
		return 0
	}
	return l.offset(0)/offsetBytes - 2
}

func (l keyList) at(i int) splitKey {
	if l.long != nil {
		return splitKey{rest: (*l.long)[i]}
	}
	return splitKey{l.part(0), l.part(i + 1)}
}

// find is like slices.BinarySearch.
func (l keyList) find(key string) (i int, found bool) {
	switch {
	case l.long != nil:
		return slices.BinarySearch(*l.long, key)
	case l.packed == "":
		return 0, false
	}
	rest, ok := strings.CutPrefix(key, l.part(0))
	switch {
	case !ok && key < l.part(0):
		return 0, false
	case !ok:
		return l.len(), false
	}
	for end := l.len(); i < end; {
		mid := (i + end) / 2
		switch strings.Compare(l.part(mid+1), rest) {
		case 0:
			return mid, true
		case -1:
			i = mid + 1
		default:
			end = mid
		}
	}
	return i, false
}

// within returns the indexes [from, to) of the keys in r.
func (l keyList) within(r Range) (from, to int) {
	from, _ = l.find(r.Start)
	if r.End == "" {
		return from, l.len()
	}
	to, _ = l.find(r.End)
	return from, max(from, to)
}

// appendTo appends the keys at [from, to).
func (l keyList) appendTo(keys []splitKey, from, to int) []splitKey {
	for i := from; i < to; i++ {
		keys = append(keys, l.at(i))
	}
	return keys
}

// replace returns a list that has other keys in place of those at [from, to).
func (l keyList) replace(from, to int, with ...splitKey) keyList {
	keys := l.appendTo(make([]splitKey, 0, maxItems+1), 0, from)
	return packKeys(l.appendTo(append(keys, with...), to, l.len())...)
}

// joiner turns many split keys into strings, with few allocations. A string keeps up to joinedBytes of its neighbours in memory.
type joiner struct{ buf []byte }

const joinedBytes = 4 << 10

func (j *joiner) join(k splitKey) string {
	if k.prefix == "" {
		return k.rest
	}
	if cap(j.buf)-len(j.buf) < k.len() {
		j.buf = make([]byte, 0, max(k.len(), min(4*cap(j.buf), joinedBytes)))
	}
	start := len(j.buf)
	j.buf = append(append(j.buf, k.prefix...), k.rest...)
	return stringOf(j.buf[start:])
}

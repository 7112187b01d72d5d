package mvcc

// use is a number of live keys, and the total length of these keys and their values. It can also be a change of those, or a limit.
type use struct{ keys, bytes int64 }

func (u use) plus(v use) use    { return use{u.keys + v.keys, u.bytes + v.bytes} }
func (u use) minus(v use) use   { return use{u.keys - v.keys, u.bytes - v.bytes} }
func (u use) within(v use) bool { return u.keys <= v.keys && u.bytes <= v.bytes }

// liveBytes returns the length of a live key and its value. It returns 0 for the items of all trees but the tree of keys.
func liveBytes[V weighted](keyBytes int, v V) int64 {
	if r, ok := any(v).(record); ok && !r.Tombstone() {
		return int64(keyBytes) + int64(r.Size)
	}
	return 0
}

// revisionOf returns the revision of a key's newest version, and 0 for the items of other trees.
func revisionOf[V weighted](v V) int64 {
	if r, ok := any(v).(record); ok {
		return r.Main
	}
	return 0
}

func useOf[V weighted](keyBytes int, v V) use { return use{int64(v.weight()), liveBytes(keyBytes, v)} }

func (n *node[V]) use() use { return use{int64(n.total), n.bytes} }

func (n *node[V]) add(u use) {
	n.total += int(u.keys)
	n.bytes += u.bytes
}

// use returns the use of r, in logarithmic time.
func (t tree[V]) use(r Range) use {
	if t.root == nil || !r.beforeEnd(r.Start) {
		return use{}
	}
	return t.root.useIn(r)
}

func (n *node[V]) useIn(r Range) (u use) {
	if r == Everything {
		return n.use()
	}
	if n.leaf() {
		for i, end := n.keys.within(r); i < end; i++ {
			u = u.plus(useOf(n.keys.at(i).len(), n.vals[i]))
		}
		return u
	}
	first, last := n.span(r)
	if first == last {
		return n.kids[first].useIn(r)
	}
	for _, k := range n.kids[first+1 : last] {
		u = u.plus(k.use())
	}
	return u.plus(n.kids[first].useIn(Range{Start: r.Start})).plus(n.kids[last].useIn(Range{End: r.End}))
}

// atMost reports whether the use of s is within limit. It is faster than tree.use if there is room to spare, because it stops at the
// first subtrees that hold all of s and are within the limit themselves.
func (t tree[V]) atMost(s scope, limit use) bool {
	n := t.root
	if n == nil {
		return use{}.within(limit)
	}
	if n.use().within(limit) {
		return true
	}
	for !n.leaf() {
		first := n.child(s.name)
		last := first
		for last+1 < len(n.kids) && n.keys.at(last+1).hasPrefix(s.name) {
			last++
		}
		var bound use
		for _, k := range n.kids[first : last+1] {
			bound = bound.plus(k.use())
		}
		if bound.within(limit) {
			return true
		}
		if first != last {
			break
		}
		n = n.kids[first]
	}
	return n.useIn(s.keys()).within(limit)
}

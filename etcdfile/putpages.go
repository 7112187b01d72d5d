package etcdfile

import (
	"bytes"
	"encoding/binary"
	"hash/fnv"
	"math"
	"slices"
)

// This file lays sorted keys out as bbolt's pages, from the leaves up. Each page is written once, at the end of the file. pages.go has
// the format.

const (
	// minElements keeps bbolt from panicking: it needs two children in each branch when it deletes a key.
	minElements = 2
	// maxKey and maxInline are bbolt's limits for a key, and for the page of a bucket that is stored in its parent.
	maxKey    = 32768
	maxInline = pageSize / 4
	metaPages = 2
)

// draft has the elements of a page that is not written yet.
type draft struct {
	elements []drafted
	data     []byte // their keys and values
}

type drafted struct {
	key, value int // lengths
	// child is the page of a branch's element. flags is for a leaf's element.
	child uint64
	flags uint32
}

func (e drafted) size() int { return elementHeader + e.key + e.value }

func (d *draft) size() int { return pageHeader + elementHeader*len(d.elements) + len(d.data) }

func pagesFor(size int) int { return (size + pageSize - 1) / pageSize }

// appendTo moves the first n elements into a page, which is not padded.
func (d *draft) appendTo(out []byte, n int, flags uint16) []byte {
	le := binary.LittleEndian
	out = le.AppendUint64(out, 0) // pageWriter.write sets the ID and the overflow
	out = le.AppendUint16(le.AppendUint16(out, flags), uint16(n))
	out = le.AppendUint32(out, 0)
	used := 0
	for i, e := range d.elements[:n] {
		position := uint32((n-i)*elementHeader + used)
		if flags == leafFlag {
			out = le.AppendUint32(le.AppendUint32(out, e.flags), position)
			out = le.AppendUint32(le.AppendUint32(out, uint32(e.key)), uint32(e.value))
		} else {
			out = le.AppendUint32(le.AppendUint32(out, position), uint32(e.key))
			out = le.AppendUint64(out, e.child)
		}
		used += e.key + e.value
	}
	out = append(out, d.data[:used]...)
	d.elements = slices.Delete(d.elements, 0, n)
	d.data = d.data[:copy(d.data, d.data[used:])]
	return out
}

// pageWriter collects the next pages of a file.
type pageWriter struct {
	buffer []byte
	// next is the ID of the next page.
	next uint64
}

// write adds a page with the first n elements of d, and returns its ID.
func (p *pageWriter) write(d *draft, n int, flags uint16) uint64 {
	id, at := p.next, len(p.buffer)
	p.buffer = d.appendTo(p.buffer, n, flags)
	pages := pagesFor(len(p.buffer) - at)
	p.buffer = append(p.buffer, make([]byte, at+pages*pageSize-len(p.buffer))...)
	binary.LittleEndian.PutUint64(p.buffer[at:], id)
	binary.LittleEndian.PutUint32(p.buffer[at+12:], uint32(pages-1))
	p.next += uint64(pages)
	return id
}

// bucketWriter writes the tree of one bucket.
type bucketWriter struct {
	pages *pageWriter
	// levels has the last page of each level, the leaf first.
	levels []*draft
}

func newBucketWriter(pages *pageWriter) *bucketWriter {
	return &bucketWriter{pages: pages, levels: []*draft{{}}}
}

func flagsOf(level int) uint16 {
	if level == 0 {
		return leafFlag
	}
	return branchFlag
}

// put adds a copy of a key that is above all earlier ones.
func (b *bucketWriter) put(key, value []byte, flags uint32) {
	d := b.roomFor(0, drafted{key: len(key), value: len(value), flags: flags})
	d.data = append(append(d.data, key...), value...)
}

// roomFor adds an element to a level, and returns the page to which the caller must add its bytes.
func (b *bucketWriter) roomFor(level int, e drafted) *draft {
	if level == len(b.levels) {
		b.levels = append(b.levels, new(draft))
	}
	d := b.levels[level]
	n := len(d.elements)
	if level > 0 {
		n-- // one child goes on to the next branch, which may be the last
	}
	if n >= minElements && pagesFor(d.size()+e.size()) > pagesFor(d.size()) {
		b.close(level, n)
	}
	d.elements = append(d.elements, e)
	return d
}

// close writes a page with the first n elements of a level, and adds it to its parent.
func (b *bucketWriter) close(level, n int) {
	d := b.levels[level]
	first := bytes.Clone(d.data[:d.elements[0].key])
	parent := b.roomFor(level+1, drafted{key: len(first), child: b.pages.write(d, n, flagsOf(level))})
	parent.data = append(parent.data, first...)
}

// root writes the last pages, and returns the ID of the top one.
func (b *bucketWriter) root() uint64 {
	for level := 0; ; level++ {
		d := b.levels[level]
		if level == len(b.levels)-1 {
			return b.pages.write(d, len(d.elements), flagsOf(level))
		}
		b.close(level, len(d.elements))
	}
}

// finish returns the bucket's value in the tree of buckets.
func (b *bucketWriter) finish() []byte {
	value := make([]byte, bucketHeader)
	if leaf := b.levels[0]; len(b.levels) == 1 && leaf.size() <= maxInline {
		return leaf.appendTo(value, len(leaf.elements), leafFlag)
	}
	binary.LittleEndian.PutUint64(value, b.root())
	return value
}

// encodeMetaPages returns the first two pages of a file. Like etcd's, the file has no list of free pages.
func encodeMetaPages(root, high uint64) []byte {
	const noFreeList = math.MaxUint64
	le := binary.LittleEndian
	out := make([]byte, metaPages*pageSize)
	for id := range uint64(metaPages) {
		p := out[id*pageSize:]
		le.PutUint64(p, id)
		le.PutUint16(p[8:], metaFlag)
		m := p[pageHeader:]
		le.PutUint32(m, magic)
		le.PutUint32(m[4:], formatVersion)
		le.PutUint32(m[8:], pageSize)
		le.PutUint64(m[16:], root)
		le.PutUint64(m[32:], noFreeList)
		le.PutUint64(m[40:], high)
		le.PutUint64(m[48:], metaPages+id) // the transaction. bbolt chooses the next meta page by its parity
		sum := fnv.New64a()
		sum.Write(m[:metaSummed])
		le.PutUint64(m[metaSummed:], sum.Sum64())
	}
	return out
}

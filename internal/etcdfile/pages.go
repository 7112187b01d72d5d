package etcdfile

import (
	"bytes"
	"encoding/binary"
	"errors"
	"hash/fnv"
	"io"
)

// bbolt's format, version 2. Numbers are little-endian on all platforms that etcd runs on.
const (
	pageHeader = 16 // field sizes in bytes: id 8, flags 2, count 2, overflow 4
	// An element's header has these fields, with their sizes in bytes. In a leaf: flags 4, position 4, key size 4, value size 4.
	// In a branch: position 4, key size 4, page 8.
	elementHeader = 16
	bucketHeader  = 16 // field sizes in bytes: root page 8, sequence 8

	branchFlag = 0x01
	leafFlag   = 0x02
	metaFlag   = 0x04
	bucketFlag = 0x01 // flag of a leaf element

	maxPageSize = 64 << 10 // bbolt uses the system's page size; this is the largest on etcd's platforms

	magic         = 0xED0CDAED
	formatVersion = 2
	metaSummed    = 56 // bytes of a meta page that its checksum covers
	metaSize      = metaSummed + 8
)

// page is a page with its overflow pages, or the page of an inline bucket.
type page []byte

func (p page) id() uint64       { return binary.LittleEndian.Uint64(p) }
func (p page) flags() uint16    { return binary.LittleEndian.Uint16(p[8:]) }
func (p page) count() int       { return int(binary.LittleEndian.Uint16(p[10:])) }
func (p page) overflow() uint64 { return uint64(binary.LittleEndian.Uint32(p[12:])) }

// element is an item of a leaf or branch page. Its slices point into the page.
type element struct {
	key, value []byte
	bucket     bool   // in a leaf: true if the value is a bucket
	child      uint64 // in a branch: the child page, whose keys are at or above this element's key
	end        uint64 // offset in the page at which the element's bytes end
	offset     int64  // in a leaf: offset of the value in the file
}

// ends returns the offset at which an element's bytes end, counted from the element's header.
func (p page) ends(header []byte) uint64 {
	n := uint64(binary.LittleEndian.Uint32(header)) + uint64(binary.LittleEndian.Uint32(header[4:])) // branch: position + key size
	if p.flags() == leafFlag {
		n = uint64(binary.LittleEndian.Uint32(header[4:])) + uint64(binary.LittleEndian.Uint32(header[8:])) + uint64(binary.LittleEndian.Uint32(header[12:]))
	}
	return n
}

// element returns element i of a page that has passed page.check. The argument "from" is the offset at which the element's key must
// begin. That offset is known in advance, because bbolt leaves no gaps between elements.
func (p page) element(i int, from uint64) (e element, err error) {
	at := pageHeader + i*elementHeader
	var pos, key, value uint64
	if h := p[at:]; p.flags() == leafFlag {
		e.bucket = binary.LittleEndian.Uint32(h) == bucketFlag
		if flags := binary.LittleEndian.Uint32(h); flags&^bucketFlag != 0 {
			return e, damaged("flags %x in page %d", flags, p.id())
		}
		pos, key, value = uint64(binary.LittleEndian.Uint32(h[4:])), uint64(binary.LittleEndian.Uint32(h[8:])), uint64(binary.LittleEndian.Uint32(h[12:]))
	} else {
		pos, key, e.child = uint64(binary.LittleEndian.Uint32(h)), uint64(binary.LittleEndian.Uint32(h[4:])), binary.LittleEndian.Uint64(h[8:])
	}
	pos += uint64(at) // a position counts from the element's header
	e.end = pos + key + value
	if key == 0 || pos != from || e.end > uint64(len(p)) {
		return e, damaged("element %d of page %d is not where it belongs", i, p.id())
	}
	e.key, e.value = p[pos:pos+key:pos+key], p[pos+key:e.end:e.end]
	return e, nil
}

// first returns the offset of the first element's key, which follows the element headers.
func (p page) first() uint64 { return uint64(pageHeader + p.count()*elementHeader) }

// check verifies that p is a leaf or a branch, and that its element headers fit into the given size.
func (p page) check(size int64) error {
	if f := p.flags(); f != leafFlag && f != branchFlag {
		return damaged("page %d is of kind %x", p.id(), f)
	}
	if p.flags() == branchFlag && p.count() == 0 || int64(p.first()) > size {
		return damaged("page %d has %d elements", p.id(), p.count())
	}
	return nil
}

// image is the state of a database file after its newest transaction.
type image struct {
	r        io.ReaderAt
	pageSize int64
	root     uint64 // root page of the tree of buckets
	high     uint64 // number of pages
}

// header is a decoded meta page.
type header struct {
	pageSize         int64
	root, high, txid uint64
}

// openImage reads the meta pages of a database that is size bytes long.
func openImage(r io.ReaderAt, size int64) (*image, error) {
	first, err := readHeader(r, 0)
	if err != nil {
		return nil, err
	}
	second, err := readHeader(r, first.pageSize)
	if err != nil {
		return nil, err
	}
	if second.pageSize != first.pageSize {
		return nil, damaged("pages of %d and of %d bytes", first.pageSize, second.pageSize)
	}
	h := first
	if second.txid > first.txid {
		h = second
	}
	im := &image{r, h.pageSize, h.root, h.high}
	if im.high > uint64(size/im.pageSize) {
		return nil, damaged("%d bytes of %d pages with %d bytes each", size, im.high, im.pageSize)
	}
	return im, nil
}

func (im *image) size() int64 { return int64(im.high) * im.pageSize }

func readHeader(r io.ReaderAt, at int64) (h header, err error) {
	p := make(page, pageHeader+metaSize)
	if err := readAt(r, p, at); err != nil {
		return h, err
	}
	m := p[pageHeader:]
	sum := fnv.New64a()
	sum.Write(m[:metaSummed])
	switch {
	case binary.LittleEndian.Uint32(m) != magic || p.flags() != metaFlag:
		return h, damaged("no bbolt database")
	case binary.LittleEndian.Uint32(m[4:]) != formatVersion:
		return h, damaged("bbolt's format %d", binary.LittleEndian.Uint32(m[4:]))
	case binary.LittleEndian.Uint64(m[metaSummed:]) != sum.Sum64():
		return h, damaged("a meta page with a wrong checksum")
	}
	h.pageSize = int64(binary.LittleEndian.Uint32(m[8:]))
	h.root, h.high, h.txid = binary.LittleEndian.Uint64(m[16:]), binary.LittleEndian.Uint64(m[40:]), binary.LittleEndian.Uint64(m[48:])
	if h.pageSize < 512 || h.pageSize > maxPageSize || h.pageSize&(h.pageSize-1) != 0 {
		return h, damaged("pages of %d bytes", h.pageSize)
	}
	return h, nil
}

// readAt fills b. It returns ErrDamaged if the file is too short.
func readAt(r io.ReaderAt, b []byte, at int64) error {
	n, err := r.ReadAt(b, at)
	switch {
	case n == len(b):
		return nil
	case errors.Is(err, io.EOF):
		return damaged("the file ends at %d", at+int64(n))
	}
	return err
}

// maxDepth limits the recursion in a damaged file. It is far above the depth of any real bbolt tree.
const maxDepth = 64

// maxRead limits the memory for walking a tree. A walk holds one page and its overflow pages for each level of the tree.
//
// The limit is enough for etcd requests of 200 MiB. A large page holds at most four large elements, because bbolt splits it otherwise.
// Each element comes from one request, so such a page has about 800 MiB at most. For comparison, etcd allows requests of 1.5 MiB by
// default, and warns about a request limit above 10 MiB.
const maxRead = 1 << 30

// walk traverses and checks the trees of an image. References must lead to pages of the right kind, no page may appear twice, and
// keys must ascend. These checks guarantee that a walk terminates, even on a corrupt file.
type walk struct {
	im     *image
	seen   []uint64 // one bit per page, set once the page is visited
	levels []page   // a buffer for each level
	limit  int64    // maximum total size of these buffers
}

func newWalk(im *image) *walk {
	return &walk{im: im, seen: make([]uint64, im.high/64+1), limit: maxRead}
}

// place is the level and the key range [lower, upper) of a subtree. A nil upper means no upper bound.
type place struct {
	level        int
	lower, upper []byte
}

// tree passes each element of a tree to the callback, in key order. An element is valid only until the callback returns.
func (w *walk) tree(root uint64, visit func(element) error) error {
	return w.subtree(root, place{}, visit)
}

func (w *walk) subtree(id uint64, at place, visit func(element) error) error {
	p, err := w.read(id, at.level)
	if err != nil {
		return err
	}
	if p.flags() == leafFlag {
		return p.leaf(int64(id)*w.im.pageSize, at, visit)
	}
	e, err := p.element(0, p.first())
	if err != nil {
		return err
	}
	for i := range p.count() {
		if err := at.check(e.key, p.id()); err != nil {
			return err
		}
		child, next := place{at.level + 1, e.key, at.upper}, element{}
		if i+1 < p.count() {
			if next, err = p.element(i+1, e.end); err != nil {
				return err
			}
			if bytes.Compare(e.key, next.key) >= 0 {
				return damaged("the keys of page %d do not ascend", p.id())
			}
			child.upper = next.key
		}
		if err := w.subtree(e.child, child, visit); err != nil {
			return err
		}
		e = next
	}
	return nil
}

// leaf visits the elements of a leaf page. An empty leaf is valid only if it is the root and has only zeros after its header.
// The page lies at the given offset in the file.
func (p page) leaf(offset int64, at place, visit func(element) error) error {
	if p.count() == 0 && (at.level > 0 || len(bytes.Trim(p[pageHeader:], "\x00")) > 0) {
		return damaged("page %d is empty", p.id())
	}
	var last []byte
	end := p.first()
	for i := range p.count() {
		e, err := p.element(i, end)
		if err != nil {
			return err
		}
		if err := at.check(e.key, p.id()); err != nil {
			return err
		}
		if i > 0 && bytes.Compare(last, e.key) >= 0 {
			return damaged("the keys of page %d do not ascend", p.id())
		}
		e.offset = offset + int64(e.end) - int64(len(e.value))
		if err := visit(e); err != nil {
			return err
		}
		last, end = e.key, e.end
	}
	return nil
}

func (at place) check(key []byte, id uint64) error {
	if bytes.Compare(key, at.lower) < 0 || at.upper != nil && bytes.Compare(key, at.upper) >= 0 {
		return damaged("a key of page %d is not where it belongs", id)
	}
	return nil
}

// read reads a page with its overflow into the level's buffer. It refuses to read a page twice.
func (w *walk) read(id uint64, level int) (page, error) {
	if level == maxDepth {
		return nil, damaged("a tree of more than %d levels", maxDepth)
	}
	if level == len(w.levels) {
		w.levels = append(w.levels, make(page, w.im.pageSize))
	}
	if err := w.markSeen(id, 1); err != nil {
		return nil, err
	}
	p := w.levels[level][:w.im.pageSize]
	if err := readAt(w.im.r, p, int64(id)*w.im.pageSize); err != nil {
		return nil, err
	}
	if p.id() != id {
		return nil, damaged("page %d says that it is page %d", id, p.id())
	}
	size := (1 + int64(p.overflow())) * w.im.pageSize
	if err := p.check(size); err != nil {
		return nil, err
	}
	if n := p.overflow(); n > 0 {
		if err := w.markSeen(id+1, n); err != nil {
			return nil, err
		}
		if err := w.checkOverflow(p, level, size); err != nil {
			return nil, err
		}
		if int64(cap(p)) < size {
			p = append(make(page, 0, size), p...)
		}
		p = p[:size]
		if err := readAt(w.im.r, p[w.im.pageSize:], int64(id+1)*w.im.pageSize); err != nil {
			return nil, err
		}
	}
	w.levels[level] = p
	return p, nil
}

// checkOverflow refuses a page that has more overflow than its elements need, or that exceeds the memory limit.
func (w *walk) checkOverflow(p page, level int, size int64) error {
	var end uint64
	if n := p.count(); n > 0 {
		last, header := int64(pageHeader+(n-1)*elementHeader), make([]byte, elementHeader)
		if err := readAt(w.im.r, header, int64(p.id())*w.im.pageSize+last); err != nil {
			return err
		}
		end = uint64(last) + p.ends(header)
	}
	// Allow one unused page. Before version 1.3.4, bbolt allocated an extra page if the last page was exactly full.
	if end > uint64(size) || end < uint64(size-w.im.pageSize) {
		return damaged("page %d has %d bytes, and its elements end at %d", p.id(), size, end)
	}
	for i, other := range w.levels {
		if i != level {
			size += int64(cap(other))
		}
	}
	if size > w.limit {
		return damaged("page %d and those above it have %d bytes, more than is read", p.id(), size)
	}
	return nil
}

// markSeen marks n pages, starting at id. It fails if a page is out of range or already marked.
func (w *walk) markSeen(id, n uint64) error {
	if id < 2 || id >= w.im.high || n > w.im.high-id {
		return damaged("a reference to page %d of %d", id, w.im.high)
	}
	for ; n > 0; id, n = id+1, n-1 {
		if w.seen[id/64]&(1<<(id%64)) != 0 {
			return damaged("page %d belongs to two", id)
		}
		w.seen[id/64] |= 1 << (id % 64)
	}
	return nil
}

// bucket locates a bucket's elements. They are in a tree, or in one page inside the bucket's value.
type bucket struct {
	name   string
	root   uint64
	inline page  // set only if root is 0
	offset int64 // of the inline page in the file
}

// parseBucket decodes an element of the root tree.
func parseBucket(e element) (bucket, error) {
	b := bucket{name: string(e.key)}
	if !e.bucket || len(e.value) < bucketHeader {
		return b, damaged("%q is no bucket", e.key)
	}
	if b.root = binary.LittleEndian.Uint64(e.value); b.root != 0 {
		return b, nil
	}
	b.inline, b.offset = bytes.Clone(e.value[bucketHeader:]), e.offset+bucketHeader
	if len(b.inline) < pageHeader || b.inline.flags() != leafFlag || b.inline.overflow() != 0 {
		return b, damaged("the bucket %q has no page", e.key)
	}
	return b, b.inline.check(int64(len(b.inline)))
}

// buckets finds all buckets, in the order of their names.
func (w *walk) buckets() (found []bucket, err error) {
	err = w.tree(w.im.root, func(e element) error {
		b, err := parseBucket(e)
		found = append(found, b)
		return err
	})
	return found, err
}

// elements visits the elements of a bucket. It refuses nested buckets, which etcd does not use.
func (w *walk) elements(b bucket, visit func(element) error) error {
	plain := func(e element) error {
		if e.bucket {
			return damaged("a bucket in the bucket %q", b.name)
		}
		return visit(e)
	}
	if b.root == 0 {
		return b.inline.leaf(b.offset, place{}, plain)
	}
	return w.tree(b.root, plain)
}

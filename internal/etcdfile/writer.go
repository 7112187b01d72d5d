package etcdfile

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/fnv"
	"maps"
	"math"
	"os"
	"path/filepath"
	"slices"
	"syscall"

	"golang.org/x/sync/errgroup"

	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/machine"
)

// pageSize is fixed on all platforms, so that the same content produces the same file.
const pageSize = 4096

const (
	// rowBytes is an upper bound on a row's overhead: its header, revision, other fields, and share of the branch pages.
	rowBytes = 144
	// emptyBytes is an upper bound on the size of a file without rows.
	emptyBytes = 64 << 10
)

// EstimateSize estimates a file's size from the number of rows and the bytes of their keys and values. It is too high, but leaves leases out.
// For tiny rows it is up to three times the real size.
//
// The estimate includes wasted space, because a row that does not fit into the current page starts a new page. The waste per row is
// taken to be the row's size or half a page, whichever is less.
func EstimateSize(rows, bytes int64) int64 {
	wasted := min(bytes, rows*pageSize/2)
	return emptyBytes + bytes + rows*rowBytes + wasted
}

// Writer writes a database file. It holds only a few batches of rows in memory.
type Writer struct {
	sink sink // nil once the file is finished or removed
	path string
	err  error // set once the Writer has failed or is closed

	pages pageWriter
	keys  *bucketWriter
	key   []byte   // reusable buffer for a row's key
	last  Revision // revision of the last row
	// others has the keys and values of the other buckets, until Finish.
	others map[string]map[string][]byte
}

func newWriter(path string, to sink) *Writer {
	w := &Writer{sink: to, path: path, pages: pageWriter{next: metaPages}, others: map[string]map[string][]byte{}}
	w.keys = newBucketWriter(&w.pages)
	return w
}

// Create creates a new file in an existing directory. The file is valid only after Finish. The caller must always call Close.
func Create(path string) (*Writer, error) {
	file, err := os.OpenFile(path, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return nil, fmt.Errorf("etcdfile: create: %w", err)
	}
	w := newWriter(path, &fileSink{file: file})
	// Lock the file as bbolt does. Write the meta pages as zeros, because etcd would take an empty file for a new database.
	if err = syscall.Flock(int(file.Fd()), syscall.LOCK_EX); err == nil {
		_, err = file.Write(make([]byte, metaPages*pageSize))
	}
	if err != nil {
		return nil, errors.Join(fmt.Errorf("etcdfile: create: %w", err), w.Close())
	}
	return w, nil
}

// WriteFile creates a file without a hash. The callback adds the rows, and returns the metadata. After an error there is no file.
func WriteFile(path string, fill func(*Writer) (*Meta, error)) (err error) {
	w, err := Create(path)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, w.Close()) }()
	meta, err := fill(w)
	if err != nil {
		return err
	}
	return w.Finish(meta)
}

// Add writes a copy of the row. Rows must come in revision order. The caller must omit compacted rows, because etcd treats the
// compaction at Meta.Compact as finished. After an error the Writer is unusable.
func (w *Writer) Add(row Row) error {
	if w.err != nil {
		return w.err
	}
	if row.Compare(w.last) <= 0 {
		return w.fail(fmt.Errorf("%w: revision %v after %v", ErrRow, row.Revision, w.last))
	}
	if _, err := row.check(); err != nil {
		return w.fail(err)
	}
	w.last = row.Revision
	w.key = row.appendKey(w.key[:0])
	w.keys.put(w.key, row.KeyValue, 0)
	if len(w.pages.buffer) < w.sink.batchBytes() {
		return nil
	}
	return w.flush()
}

// put sets a key of any bucket but that of the rows. It retains the value.
func (w *Writer) put(bucket string, key, value []byte) error {
	if len(key) > maxKey {
		return w.fail(fmt.Errorf("%w: a key of %d bytes in %s, where etcd allows %d", ErrMeta, len(key), bucket, maxKey))
	}
	if w.others[bucket] == nil {
		w.others[bucket] = map[string][]byte{}
	}
	w.others[bucket][string(key)] = value
	return nil
}

func (w *Writer) flush() (err error) {
	if w.pages.buffer, err = w.sink.write(w.pages.buffer); err != nil {
		return w.fail(err)
	}
	return nil
}

func (w *Writer) fail(err error) error {
	if !errors.Is(err, ErrRow) && !errors.Is(err, ErrMeta) {
		err = fmt.Errorf("etcdfile: write %s: %w", w.path, err)
	}
	w.err = cmp.Or(w.err, fmt.Errorf("%w: %w", ErrClosed, err))
	return err
}

// Finish writes m and completes the file. On return, the file and its directory entry are durable. The file has no hash yet.
func (w *Writer) Finish(m *Meta) error {
	if w.err != nil {
		return w.err
	}
	revision := max(1, w.last.Main, m.Compact)
	if m.Revision != 0 && m.Revision != revision {
		return w.fail(fmt.Errorf("%w: revision %d, but etcd will find %d", ErrMeta, m.Revision, revision))
	}
	head, err := w.finishPages(m)
	if err != nil {
		return err
	}
	if err := w.flush(); err != nil {
		return err
	}
	if err := w.sink.seal(head); err != nil {
		return w.fail(err)
	}
	w.err = ErrClosed
	w.sink = nil
	return nil
}

// finishPages lays out the remaining pages, and returns the meta pages.
func (w *Writer) finishPages(m *Meta) ([]byte, error) {
	if err := cmp.Or(w.putMeta(m), w.putState(m)); err != nil {
		return nil, err
	}
	names := slices.AppendSeq(append(plainBuckets(), metaBucket), maps.Keys(w.others))
	slices.Sort(names)
	all := newBucketWriter(&w.pages)
	for _, name := range slices.Compact(names) {
		b := w.keys
		if name != keyBucket {
			b = newBucketWriter(&w.pages)
		}
		for _, key := range slices.Sorted(maps.Keys(w.others[name])) {
			b.put([]byte(key), w.others[name][key], 0)
		}
		all.put([]byte(name), b.finish(), bucketFlag)
	}
	root := all.root()
	return encodeMetaPages(root, w.pages.next), nil
}

// Close releases the Writer. It removes the file unless Finish has succeeded.
func (w *Writer) Close() error {
	if w.sink == nil {
		return nil
	}
	w.err = cmp.Or(w.err, ErrClosed)
	err := w.sink.abort()
	w.sink = nil
	if err != nil {
		return fmt.Errorf("etcdfile: write %s: %w", w.path, err)
	}
	return nil
}

// The code below lays sorted keys out as bbolt's pages, from the leaves up. Each page is written once, at the end of the file. pages.go has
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

// sink takes the pages of a Writer. Its last call is a seal that succeeds, or abort.
type sink interface {
	// batchBytes is how much the Writer collects for the next write.
	batchBytes() int
	// write takes over the next pages, and returns an empty buffer for those after them.
	write(batch []byte) ([]byte, error)
	// seal gets the meta pages, which make the file valid.
	seal(head []byte) error
	abort() error
}

const batchBytes = 4 << 20

// fileSink writes one batch while the next is built. It syncs each batch, because one large sync would delay a server on the same disk.
type fileSink struct {
	file    *os.File
	writing errgroup.Group
	written []byte // the batch that is being written
}

func (*fileSink) batchBytes() int { return machine.ScaledToMemory(batchBytes) }

func (s *fileSink) write(batch []byte) ([]byte, error) {
	if err := s.writing.Wait(); err != nil {
		return nil, err
	}
	next := s.written[:0]
	s.written = batch
	s.writing.Go(func() error {
		if _, err := s.file.Write(batch); err != nil {
			return err
		}
		return disk.SyncFile(s.file)
	})
	return next, nil
}

// seal writes the meta pages once all other pages are durable. It closes the file.
func (s *fileSink) seal(head []byte) error {
	if err := s.writing.Wait(); err != nil {
		return err
	}
	if _, err := s.file.WriteAt(head, 0); err != nil {
		return err
	}
	return errors.Join(disk.SyncFile(s.file), disk.Locked{File: s.file}.Close(), disk.SyncDirectory(filepath.Dir(s.file.Name())))
}

func (s *fileSink) abort() error {
	// Errors of the content no longer matter.
	_ = s.writing.Wait()
	shrink(s.file)
	_ = s.file.Close()
	return os.Remove(s.file.Name())
}

// freeBytes is how much disk space shrink frees in one step.
const freeBytes = 8 << 20

// shrink frees most of a file's disk space step by step, before the file is deleted. A file system may tell the disk about freed space
// (the mount option "discard"). Freeing a large file all at once then blocks the disk for seconds, and delays a server on that disk.
//
// shrink ignores errors, because deleting the file frees the rest.
func shrink(f *os.File) {
	info, err := f.Stat()
	if err != nil {
		return
	}
	for size := info.Size() - freeBytes; size > 0; size -= freeBytes {
		if f.Truncate(size) != nil || disk.SyncFile(f) != nil {
			return
		}
	}
}

package etcdfile

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"os"
	"slices"
	"syscall"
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

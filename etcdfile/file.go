package etcdfile

import (
	"errors"
	"fmt"
	"io"
	"iter"
	"os"
	"syscall"
)

// Options say how a file is opened.
type Options struct {
	// SkipHash skips the check of the sha256. The structure is still checked.
	SkipHash bool
	// NeedHash makes Open return ErrNoHash for a file without a sha256.
	NeedHash bool
}

// File is a checked database file, open for reading.
type File struct {
	file    *os.File
	image   *image
	hashed  bool
	buckets []bucket
	meta    Meta
	rows    int64

	// compacting is the revision of an unfinished compaction, or 0 if there is none.
	// File.kept holds the revisions of the rows that survive this compaction.
	compacting int64
	kept       map[Revision]struct{}
}

// Open opens and checks a snapshot or a database. It reads the file up to three times. The first pass checks the hash, and the second
// checks the structure and the rows. A third pass is needed if a compaction is unfinished. That pass holds all keys in memory.
//
// Open always keeps the Meta and one bit per page in memory. For each tree level it also buffers one page with its overflow pages.
// Open refuses the file if these buffers exceed 1 GiB.
//
// A gzip file is first unpacked to a temporary file in TMPDIR. Close frees that file.
func Open(path string, opts Options) (*File, error) {
	file, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	database := file
	if err = lock(file); err == nil {
		database, err = unpacked(file)
	}
	if err != nil {
		return nil, errors.Join(fmt.Errorf("open %s: %w", path, err), file.Close())
	}
	f, err := load(database, opts)
	if err != nil {
		return nil, errors.Join(fmt.Errorf("open %s: %w", path, err), database.Close())
	}
	return f, nil
}

// FromFile is like Open, for a database that the caller has opened and locked. Close closes the file. If FromFile fails, the file
// stays open.
func FromFile(file *os.File, opts Options) (*File, error) {
	f, err := load(file, opts)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", file.Name(), err)
	}
	return f, nil
}

func load(file *os.File, opts Options) (*File, error) {
	info, err := file.Stat()
	if err != nil {
		return nil, err
	}
	f := &File{file: file}
	return f, f.load(file, info.Size(), opts)
}

// lock prevents bbolt from writing to the file until the file is closed.
func lock(file *os.File) error {
	err := syscall.Flock(int(file.Fd()), syscall.LOCK_SH|syscall.LOCK_NB)
	if errors.Is(err, syscall.EWOULDBLOCK) {
		return ErrInUse
	}
	return err
}

// Close closes the file.
func (f *File) Close() error { return f.file.Close() }

// Hashed reports whether the file ends with a hash. A snapshot does; a member's database does not.
func (f *File) Hashed() bool { return f.hashed }

// Meta returns the file's content other than rows. The caller must not modify the result.
func (f *File) Meta() *Meta { return &f.meta }

// RowCount returns the number of rows that Rows yields.
func (f *File) RowCount() int64 { return f.rows }

// load checks a file of the given size and reads its Meta.
func (f *File) load(r io.ReaderAt, size int64, opts Options) (err error) {
	if size == 0 {
		return damaged("the file is empty")
	}
	// This comes first, or a file of another format would be blamed for its size or its sha256.
	if _, err := readHeader(r, 0); errors.Is(err, ErrDamaged) {
		return fmt.Errorf("%w: expected a snapshot of etcd, plain or compressed with gzip", err)
	}
	if f.hashed, err = hashed(size); err != nil {
		return err
	}
	if !f.hashed && opts.NeedHash {
		return ErrNoHash
	}
	if f.hashed && !opts.SkipHash {
		if err := verify(r, size); err != nil {
			return err
		}
	}
	if f.hashed {
		size -= HashSize
	}
	if f.image, err = openImage(r, size); err != nil {
		return err
	}
	s, err := f.scan()
	if err != nil {
		return err
	}
	return f.settle(s)
}

// scan reads and checks all buckets.
func (f *File) scan() (*state, error) {
	s, w := &state{meta: Meta{Compact: -1}}, newWalk(f.image)
	var err error
	if f.buckets, err = w.buckets(); err != nil {
		return nil, err
	}
	names := map[string]bool{}
	for _, b := range f.buckets {
		names[b.name] = true
		if b.name == keyBucket {
			err = w.rows(b, func(row Row, _ []byte, _ int64) error {
				s.last = row.Main
				f.rows++
				return nil
			})
		} else {
			err = w.elements(b, func(e element) error { return s.decode(b.name, e) })
		}
		if err != nil {
			return nil, err
		}
	}
	// Require the buckets "key" and "meta". etcd creates both at its first start.
	if !names[keyBucket] || !names[metaBucket] {
		return nil, damaged("a bbolt database, but not etcd's, or unfinished")
	}
	return s, nil
}

// settle computes the state that etcd would have after starting on the file.
func (f *File) settle(s *state) error {
	f.meta = s.meta
	m := &f.meta
	m.Revision = max(1, s.last, m.Compact, s.scheduled)
	if s.scheduled == 0 || s.scheduled <= m.Compact {
		return nil
	}
	f.compacting, m.Compact = s.scheduled, s.scheduled
	c := compaction{at: f.compacting, keys: map[string]candidate{}}
	err := f.each(func(row Row, key []byte, _ int64) error {
		c.add(row, key)
		if row.Main <= f.compacting {
			f.rows--
		}
		return nil
	})
	f.kept = c.kept()
	f.rows += int64(len(f.kept))
	return err
}

// Rows yields the rows in revision order. A row's bytes are valid until the next iteration. An error ends the sequence, and means
// that the file has become unreadable or has changed since Open.
func (f *File) Rows() iter.Seq2[Row, error] {
	return func(yield func(Row, error) bool) {
		stopped := errors.New("stopped")
		err := f.VisitRows(func(row Row, _ int64) error {
			if !yield(row, nil) {
				return stopped
			}
			return nil
		})
		if err != nil && !errors.Is(err, stopped) {
			yield(Row{}, fmt.Errorf("etcdfile: read: %w", err))
		}
	}
}

// VisitRows passes the same rows as Rows to visit, each with the offset at which ReadAt finds its KeyValue. It returns visit's error.
func (f *File) VisitRows(visit func(row Row, offset int64) error) error {
	return f.each(func(row Row, _ []byte, offset int64) error {
		if row.Main <= f.compacting {
			if _, ok := f.kept[row.Revision]; !ok {
				return nil
			}
		}
		return visit(row, offset)
	})
}

// ReadAt implements io.ReaderAt for the unpacked database. It does not check the bytes.
func (f *File) ReadAt(b []byte, offset int64) (int, error) { return f.image.r.ReadAt(b, offset) }

// each visits every row with its key and offset, including rows that an unfinished compaction would free.
func (f *File) each(visit func(row Row, key []byte, offset int64) error) error {
	for _, b := range f.buckets {
		if b.name == keyBucket {
			return newWalk(f.image).rows(b, visit)
		}
	}
	return nil
}

// rows visits the rows of the key bucket.
func (w *walk) rows(b bucket, visit func(row Row, key []byte, offset int64) error) error {
	var last Revision
	return w.elements(b, func(e element) error {
		row, key, err := parseRow(e.key, e.value)
		if err != nil {
			return fmt.Errorf("%w: %w", ErrDamaged, err)
		}
		// Refuse two rows with the same revision. Unique bucket keys do not prevent this, because a tombstone's key has a suffix.
		if row.Compare(last) <= 0 {
			return damaged("two rows of revision %v", row.Revision)
		}
		last = row.Revision
		return visit(row, key, e.offset)
	})
}

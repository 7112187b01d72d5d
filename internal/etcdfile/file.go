// Package etcdfile reads and writes etcd's database file: a member's member/snap/db, or a snapshot.
//
// The package knows nothing of a server: no log, no index, no network. A [Row] is a change in etcd's key bucket that has survived
// compaction. [Meta] holds everything else.
//
// # The file
//
// The file is a bbolt database. The bucket "key" holds the history, with one row for each change:
//
//	main revision, 8 bytes | _ | sub, 8 bytes | t if it is a tombstone   →   mvccpb.KeyValue
//
// Other buckets hold the leases, alarms, members, users and roles. The bucket "meta" describes the whole file. A snapshot is a
// database followed by its sha256. A database is a multiple of 512 bytes long, so the file's length shows whether a hash follows.
//
// The command "etcdutl snapshot restore --bump-revision" raises the revision by adding an empty row, called a bump marker here.
// The command also schedules a compaction at that row. etcd treats the row as a version of the empty key, and never shows it.
//
// # Writing
//
// A [Writer] gets its rows in ascending order, so it lays the pages out itself. bbolt would search for each row's place, and map the
// whole file. The Writer writes the meta pages last, after a sync. So etcd and [Open] refuse a file that a crash has left unfinished.
// [Pipe] sends the pages as they are made, by the rules in stream.go.
//
// # Reading
//
// bbolt trusts its file: a damaged file can make bbolt panic, fault or recurse forever. So [Open] does not use bbolt, and reads the
// pages through ReadAt. Open checks every offset, length and reference, and visits each page at most once per pass. The memory for
// page buffers is limited for any file. Open checks the whole file before it returns.
//
// A file may have a compaction that is scheduled but unfinished. etcd would finish it before serving clients, so [File.Rows] omits the
// rows that this compaction would free.
//
// Open unpacks a gzip file to a temporary file. It knows no other packed format.
//
// Without a sha256, damage can go unnoticed, because bbolt has checksums only for its two meta pages. Open requires both pages
// to be valid. bbolt would accept a file with only one valid meta page, and could then lose the last transaction.
//
// Open never writes to the file. It refuses a file that is in use by a running etcd.
//
// # Concurrency
//
// A File is safe for concurrent use. A Writer and a [Stream] are not.
package etcdfile

import (
	"bufio"
	"bytes"
	"compress/gzip"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"io/fs"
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

var (
	// ErrDamaged means that a file is truncated, altered, or not an etcd database.
	ErrDamaged = errors.New("etcdfile: not a complete etcd database")
	// ErrHash means that a file does not match its trailing sha256.
	ErrHash = errors.New("etcdfile: the file does not match the sha256 at its end")
	// ErrNoHash means that a file lacks a required sha256.
	ErrNoHash = errors.New("etcdfile: the file has no sha256 at its end")
	// ErrInUse means that another process has the file open for writing.
	ErrInUse = errors.New("etcdfile: the database is in use")
	// ErrRow means that a row is malformed or out of order.
	ErrRow = errors.New("etcdfile: invalid row")
	// ErrMeta means that a Meta contradicts itself or the rows.
	ErrMeta = errors.New("etcdfile: invalid meta")
	// ErrClosed means that a Writer was finished or closed, or has failed.
	ErrClosed = errors.New("etcdfile: the writer is closed")
)

func damaged(format string, args ...any) error {
	return fmt.Errorf("%w: %s", ErrDamaged, fmt.Sprintf(format, args...))
}

// UnpackLimit is the maximum uncompressed size of a gzip file, in bytes.
const UnpackLimit = 256 << 30

// gzipMagic begins a gzip file. A database begins with eight zero bytes.
const gzipMagic = "\x1f\x8b"

// unpacked returns a file that holds the plain database. If the given file is not compressed with gzip, unpacked returns that file.
//
// A gzip file is unpacked into a new temporary file, with bounded memory. The temporary file is unlinked, so it disappears when it is
// closed. If unpacking succeeds, the gzip file is closed. Otherwise the given file stays open.
func unpacked(file *os.File) (*os.File, error) {
	head, err := io.ReadAll(io.NewSectionReader(file, 0, int64(len(gzipMagic))))
	if err != nil || string(head) != gzipMagic {
		return file, err
	}
	from, err := gunzip(file)
	if err != nil {
		return nil, err
	}
	out, err := os.CreateTemp("", "keelson-unpacked-*.db")
	if err != nil {
		return nil, err
	}
	if err := errors.Join(os.Remove(out.Name()), unpack(out, from, UnpackLimit)); err != nil {
		return nil, errors.Join(err, out.Close())
	}
	return out, file.Close()
}

// gunzip returns a reader of the unpacked content. It fails early if the first bytes do not look like a database.
func gunzip(file *os.File) (io.Reader, error) {
	z, err := gzip.NewReader(bufio.NewReaderSize(file, 1<<20))
	if err != nil {
		return nil, gzipError(err)
	}
	from := bufio.NewReaderSize(z, 1<<16)
	head, err := from.Peek(pageHeader + metaSize)
	if err != nil && !errors.Is(err, io.EOF) {
		return nil, gzipError(err)
	}
	if _, err := readHeader(bytes.NewReader(head), 0); err != nil {
		return nil, fmt.Errorf("it is a gzip file that does not contain a database: %w", err)
	}
	return from, nil
}

// unpack copies the unpacked content to out. It fails if the content exceeds the limit in bytes.
func unpack(out io.Writer, from io.Reader, limit int64) error {
	n, err := io.Copy(out, io.LimitReader(from, limit+1))
	disk := (*fs.PathError)(nil)
	switch {
	case errors.Is(err, syscall.ENOSPC):
		return fmt.Errorf("there is not enough space to unpack it in %s; set TMPDIR to another directory: %w", os.TempDir(), err)
	case errors.As(err, &disk):
		return err
	case err != nil:
		return gzipError(err)
	case n > limit:
		return fmt.Errorf("it is a gzip file that unpacks to more than %d bytes: unpack it yourself", limit)
	}
	return nil
}

func gzipError(err error) error {
	if errors.Is(err, io.ErrUnexpectedEOF) {
		return damaged("it is a gzip file that was cut off: take another copy")
	}
	return damaged("it is a gzip file that was altered: take another copy: %v", err)
}

// compaction computes which rows survive a compaction in etcd 3.5.16 and later. It holds every key in memory.
//
// Of the rows up to the compact revision, etcd keeps only the last row of each key. Tombstones have special rules:
//   - A tombstone below the compact revision is dropped.
//   - A tombstone exactly at the compact revision is kept. The key's later rows in that revision are dropped.
//   - A tombstone of an already deleted key is dropped, because etcd's index ignores it.
type compaction struct {
	at   int64
	keys map[string]candidate
}

// candidate is the last row that was recorded for a key so far. It is the key's only row that may survive the compaction.
type candidate struct {
	Revision
	deleted bool
}

// add records the next row. Rows must be in ascending order. The caller may reuse the key's bytes.
func (c *compaction) add(row Row, key []byte) {
	if row.Main > c.at {
		return
	}
	last, known := c.keys[string(key)]
	if known && last.deleted && (row.Tombstone || last.Main == c.at) {
		return
	}
	c.keys[string(key)] = candidate{row.Revision, row.Tombstone}
}

// kept returns the revisions, up to c.at, of the rows that the compaction keeps.
func (c *compaction) kept() map[Revision]struct{} {
	kept := map[Revision]struct{}{}
	for _, last := range c.keys {
		if !last.deleted || last.Main == c.at {
			kept[last.Revision] = struct{}{}
		}
	}
	return kept
}

// Status is the output of etcdutl snapshot status, with the same JSON names.
type Status struct {
	// Hash is the CRC-32 (Castagnoli) of the buckets' names, keys and values. Files with equal content have equal hashes.
	Hash uint32 `json:"hash"`
	// Revision is the last row's revision. The compact revision may be higher; see Meta.Revision.
	Revision int64 `json:"revision"`
	// TotalKey counts the live keys after the last row. As in etcdutl, a bump marker counts as one more key.
	TotalKey int `json:"totalKey"`
	// TotalSize is the database's size in bytes, without the hash and the reserved space after the last page.
	TotalSize int64 `json:"totalSize"`
	// Version is the storage version.
	Version string `json:"version"`
}

// Status reads the whole file, and holds all keys in memory. The result includes rows that an unfinished compaction has not yet deleted.
func (f *File) Status() (Status, error) {
	s := Status{TotalSize: f.image.size(), Version: f.meta.Version}
	add := func(b []byte) { s.Hash = crc32.Update(s.Hash, castagnoli, b) }
	keys := map[string]struct{}{}
	w := newWalk(f.image)
	for _, b := range f.buckets {
		add([]byte(b.name))
		err := w.elements(b, func(e element) error {
			add(e.key)
			add(e.value)
			if b.name != keyBucket {
				return nil
			}
			row, key, err := parseRow(e.key, e.value)
			if s.Revision = row.Main; row.Tombstone {
				delete(keys, string(key))
			} else {
				keys[string(key)] = struct{}{}
			}
			return err
		})
		if err != nil {
			return Status{}, err
		}
	}
	s.TotalKey = len(keys)
	return s, nil
}

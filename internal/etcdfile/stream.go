package etcdfile

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"errors"
	"fmt"
	"hash"
	"io"
	"iter"
	"os"
	"slices"
	"sync/atomic"
	"time"

	"github.com/keelson-io/keelson/internal/base/disk"
)

// HashSize is the length of the sha256 at the end of a snapshot.
const HashSize = sha256.Size

// A database's length is always a multiple of this size, whatever its page size. So extra bytes at the end of a file must be a hash.
// etcd detects the hash in the same way.
const sector = 512

// hashed reports whether a file of this size ends with a hash.
func hashed(size int64) (bool, error) {
	switch size % sector {
	case 0:
		return false, nil
	case HashSize:
		return true, nil
	}
	return false, damaged("its length cannot be %d bytes", size)
}

// Stream reads a database file as a snapshot: first the file's bytes, then their sha256.
type Stream struct {
	source io.ReadCloser
	file   *os.File // the source, unless that is a pipe
	size   int64    // length of the database
	left   int64    // unread bytes of the database
	hash   hash.Hash
	tail   []byte // unread bytes of the hash; set when the database has been read
	// unlinked is the same file, open for writing. It is nil unless Unlink was called.
	unlinked *os.File
}

// OpenStream opens a database that has no hash, as written by Writer.Finish. The caller must call Close.
func OpenStream(path string) (*Stream, error) {
	file, err := os.Open(path)
	if err != nil {
		return nil, fmt.Errorf("etcdfile: %w", err)
	}
	info, err := file.Stat()
	if err == nil {
		var has bool
		if has, err = hashed(info.Size()); has {
			err = fmt.Errorf("%w: %s has a hash already", ErrHash, path)
		}
	}
	if err != nil {
		return nil, errors.Join(err, file.Close())
	}
	return &Stream{source: file, file: file, size: info.Size(), left: info.Size(), hash: sha256.New()}, nil
}

// Size returns the length of the snapshot, including the hash.
func (s *Stream) Size() int64 { return s.size + HashSize }

// Read implements io.Reader. It returns an error if the file has changed its size.
func (s *Stream) Read(b []byte) (int, error) {
	if s.left == 0 {
		return s.readTail(b)
	}
	n, err := s.source.Read(b[:min(int64(len(b)), s.left)])
	s.hash.Write(b[:n])
	s.left -= int64(n)
	if errors.Is(err, io.EOF) {
		err = io.ErrUnexpectedEOF
	}
	return n, err
}

// Check checks the database as Open does, and visits its rows in order. The callback must not retain a row.
// Check does not change the position from which Read continues.
func (s *Stream) Check(visit func(Row) error) (*Meta, error) {
	if s.file == nil {
		return nil, errors.ErrUnsupported
	}
	f := &File{}
	if err := f.load(s.file, s.size, Options{}); err != nil {
		return nil, fmt.Errorf("etcdfile: check %s: %w", s.file.Name(), err)
	}
	for row, err := range f.Rows() {
		if err == nil {
			err = visit(row)
		}
		if err != nil {
			return nil, err
		}
	}
	return f.Meta(), nil
}

func (s *Stream) readTail(b []byte) (int, error) {
	if s.tail == nil {
		// Wait for the end of the source. If its Writer fails at the last moment, a hash would make the stream pass for a whole snapshot.
		if _, err := s.source.Read(make([]byte, 1)); err != io.EOF {
			return 0, cmp.Or(err, damaged("it is longer than %d bytes", s.size))
		}
		s.tail = s.hash.Sum(nil)
	}
	if len(s.tail) == 0 {
		return 0, io.EOF
	}
	n := copy(b, s.tail)
	s.tail = s.tail[n:]
	return n, nil
}

// Unlink removes the file's name. The stream stays readable, and Close frees the file's disk space.
func (s *Stream) Unlink() (err error) {
	if s.file == nil {
		return errors.ErrUnsupported
	}
	if s.unlinked, err = os.OpenFile(s.file.Name(), os.O_WRONLY, 0); err != nil {
		return err
	}
	return os.Remove(s.file.Name())
}

// Close closes the file. After Unlink, it first shrinks the file step by step.
func (s *Stream) Close() error {
	if s.unlinked == nil {
		return s.source.Close()
	}
	shrink(s.unlinked)
	return errors.Join(s.unlinked.Close(), s.file.Close())
}

// AppendHash turns a database into a snapshot, and syncs the file. If the hash is only partly written, Open detects that by the file size.
func AppendHash(path string) (err error) {
	s, err := OpenStream(path)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, s.Close()) }()
	if _, err := io.CopyN(io.Discard, s, s.size); err != nil {
		return fmt.Errorf("etcdfile: hash %s: %w", path, err)
	}
	file, err := os.OpenFile(path, os.O_WRONLY|os.O_APPEND, 0)
	if err != nil {
		return fmt.Errorf("etcdfile: %w", err)
	}
	defer func() { err = errors.Join(err, file.Close()) }()
	if _, err := file.Write(s.hash.Sum(nil)); err != nil {
		return fmt.Errorf("etcdfile: append the hash: %w", err)
	}
	return disk.SyncFile(file)
}

// verify reads a snapshot of the given size in one pass. It returns ErrHash if the trailing sha256 does not match the data.
func verify(r io.ReaderAt, size int64) error {
	sum := sha256.New()
	if _, err := io.Copy(sum, io.NewSectionReader(r, 0, size-HashSize)); err != nil {
		return err
	}
	tail := make([]byte, HashSize)
	if err := readAt(r, tail, size-HashSize); err != nil {
		return err
	}
	if !bytes.Equal(sum.Sum(nil), tail) {
		return ErrHash
	}
	return nil
}

// VerifyHash reads a snapshot to its end. It returns ErrHash if the trailing sha256 is wrong or missing.
func VerifyHash(r io.Reader) error {
	sum, size := sha256.New(), int64(0)
	buf, kept := make([]byte, 1<<16), 0 // the last HashSize bytes stay in buf, because they may be the hash itself
	for {
		n, err := r.Read(buf[kept:])
		size += int64(n)
		if kept += n; kept > HashSize {
			sum.Write(buf[:kept-HashSize])
			kept = copy(buf, buf[kept-HashSize:kept])
		}
		if err == io.EOF {
			break
		}
		if err != nil {
			return err
		}
	}
	if ok, err := hashed(size); err != nil || !ok || !bytes.Equal(buf[:kept], sum.Sum(nil)) {
		return ErrHash
	}
	return nil
}

// A pipe sends a database while it is written.
//
//   - The first pages say where the file ends. So a rehearsal with blank rows lays the file out first.
//   - The stream ends with a hash only if the Writer has finished, and the file ends as rehearsed.
//   - A slow reader delays the Writer only by a limited time, because the Writer's source may block other work. The rest then goes
//     into a file. The reader gets it after Finish.
const (
	pipeBatch   = 256 << 10
	pipeBatches = 8
	// In all, a Writer waits for minPatience, and for "patience" times as long as it has worked.
	minPatience = 3 * time.Second
	patience    = 3
)

// Plan announces the content of a database.
type Plan struct {
	// Rows yields for each row the length of its KeyValue, and whether it is a tombstone.
	Rows iter.Seq2[int, bool]
	Meta *Meta
}

// Pipe returns a Writer, and a Stream of what it writes, for two different goroutines. The Writer must get the rows and the Meta of the
// plan. The caller must close both. The Stream has no Check and no Unlink.
//
// Only a slow reader needs a disk. The Writer then calls spill for an empty file, which the Stream closes.
func Pipe(plan Plan, spill func() (*os.File, error)) (*Writer, *Stream, error) {
	head, size, err := plan.rehearse()
	if err != nil {
		return nil, nil, err
	}
	p := &pipe{
		head: head, unread: head, spill: spill, began: time.Now(), err: io.ErrUnexpectedEOF,
		full: make(chan []byte, pipeBatches), empty: make(chan []byte, pipeBatches),
	}
	return newWriter("the stream", p), &Stream{source: p, size: size, left: size, hash: sha256.New()}, nil
}

// rehearse returns the meta pages and the size of the file.
func (plan Plan) rehearse() (head []byte, size int64, err error) {
	w := newWriter("", nil)
	var blank []byte
	for size, tombstone := range plan.Rows {
		blank = slices.Grow(blank[:0], size)[:size]
		w.key = Row{Tombstone: tombstone}.appendKey(w.key[:0])
		w.keys.put(w.key, blank, 0)
		w.pages.buffer = w.pages.buffer[:0]
	}
	head, err = w.finishPages(plan.Meta)
	return head, int64(w.pages.next) * pageSize, err
}

// pipe is the sink of a Writer, and the source of a Stream.
type pipe struct {
	head        []byte
	full, empty chan []byte // batches. The Writer closes "full" when it is done
	left        atomic.Bool // the reader has left

	// The reader may use these two once "full" is closed.
	rest fileSink // without a file, unless the reader was slow
	err  error    // nil after Finish

	// These are the Writer's.
	began  time.Time
	waited time.Duration
	spill  func() (*os.File, error)

	// These are the reader's.
	batch, unread []byte
}

func (p *pipe) spilling() bool { return p.rest.file != nil }

func (p *pipe) batchBytes() int {
	if p.spilling() {
		return p.rest.batchBytes()
	}
	return pipeBatch
}

func (p *pipe) write(batch []byte) (_ []byte, err error) {
	if !p.spilling() && !p.offer(batch) {
		if p.rest.file, err = p.spill(); err != nil {
			return nil, fmt.Errorf("keep the rest for a slow reader: %w", err)
		}
	}
	switch {
	case p.left.Load():
		return nil, io.ErrClosedPipe
	case p.spilling():
		return p.rest.write(batch)
	}
	select {
	case next := <-p.empty:
		return next, nil
	default:
		return nil, nil
	}
}

// offer reports whether the reader has taken a batch in time. The Writer must not wait longer, because its source may block other work.
func (p *pipe) offer(batch []byte) bool {
	now := time.Now()
	defer func() { p.waited += time.Since(now) }()
	worked := now.Sub(p.began) - p.waited
	select {
	case p.full <- batch:
		return true
	case <-time.After(minPatience + patience*worked - p.waited):
		return false
	}
}

func (p *pipe) seal(head []byte) error {
	if !bytes.Equal(head, p.head) {
		return fmt.Errorf("%w: the rows differ from the plan", ErrRow)
	}
	if err := p.rest.writing.Wait(); err != nil {
		return err
	}
	if p.spilling() {
		if _, err := p.rest.file.Seek(0, io.SeekStart); err != nil {
			return err
		}
	}
	p.err = nil
	close(p.full)
	return nil
}

func (p *pipe) abort() error {
	_ = p.rest.writing.Wait() // the content no longer matters
	close(p.full)
	return nil
}

// Read implements io.Reader. It returns io.EOF only after Finish.
func (p *pipe) Read(b []byte) (int, error) {
	for len(p.unread) == 0 {
		select {
		case p.empty <- p.batch[:0]:
		default:
		}
		var more bool
		p.batch, more = <-p.full
		switch p.unread = p.batch; {
		case more:
		case p.err != nil:
			return 0, p.err
		case p.spilling():
			return p.rest.file.Read(b)
		default:
			return 0, io.EOF
		}
	}
	n := copy(b, p.unread)
	p.unread = p.unread[n:]
	return n, nil
}

// Close makes the Writer fail, waits until it is done, and frees the file.
func (p *pipe) Close() error {
	p.left.Store(true)
	for range p.full {
	}
	if !p.spilling() {
		return nil
	}
	shrink(p.rest.file)
	return p.rest.file.Close()
}

package etcdfile

import (
	"bytes"
	"crypto/sha256"
	"fmt"
	"io"
	"iter"
	"os"
	"slices"
	"sync/atomic"
	"time"
)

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

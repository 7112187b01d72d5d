package datastore

import (
	"context"
	"crypto/rand"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"path/filepath"
	"time"

	"golang.org/x/sync/errgroup"

	"cmp"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/drivers/postgres"
	"github.com/keelson-io/keelson/drivers/sqlite"
	"github.com/keelson-io/keelson/internal/base/contain"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// Draft is a new store under a temporary name. Every store that is made from other data begins as a draft: a restore, a migration,
// the conversion of etcd's directory, and the takeover of kine's table.
//
// Invariant: a store that has its final name is complete, durable and verified. These steps keep it:
//
//  1. The store is written under a name at which no server looks.
//  2. The store is closed, opened again, and read back. Every entry must be as it was written, which detects a failing disk.
//     The caller compares the entries with its source, which detects a wrong conversion.
//  3. The store is synced.
//  4. One atomic step publishes the store: a transaction in Postgres, or the rename of a directory.
//
// A failure or a crash before step 4 leaves no store, and the next attempt removes the draft. The temporary names are therefore
// a stored format:
//
//	made by             draft                  step 4
//	all, in Postgres    schema NAME.restoring  Schema.Create
//	restore, migrate    DIR/restoring          the caller renames its directory "member" to DIR/member
//	etcd's conversion   DIR/adopting           the same, after it has moved etcd's files aside
//	kine's takeover     FILE.keelson.new       the caller renames the draft to FILE.keelson
type Draft struct {
	// Open opens the draft's log. Tests replace it to inject faults.
	Open func(ctx context.Context, readOnly bool) (DraftLog, error)
	// Unique gives the log random batch IDs. A server derives the identity of a new history from them, so two copies of one source
	// then count as different stores. Without Unique the IDs depend only on the entries, so members that restore separately get the same log.
	Unique bool
	// Machine has the clock that dates the batches.
	Machine machine.Machine

	end      drivers.End
	verified bool
}

// DraftLog is the open log of a Draft.
type DraftLog interface {
	drivers.Log
	io.Closer
}

// ErrDiffers means that a draft does not have what was written, or what its source has.
var ErrDiffers = errors.New("the new store differs from its source: examine the disk and the memory")

// Differs returns an ErrDiffers that says what differs.
func Differs(format string, args ...any) error {
	return fmt.Errorf("%w: %s", ErrDiffers, fmt.Sprintf(format, args...))
}

// Create makes the schema's store. The callback must call Draft.Fill. Create publishes the draft if the callback succeeds.
// The error may be ErrBusy or ErrExists. ErrExists can also follow the callback, if a server has created a store meanwhile.
func (s Schema) Create(ctx context.Context, fill func(*Draft) error) (err error) {
	schema, err := postgres.NewDraft(ctx, s.o)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, schema.Discard()) }()
	d := &Draft{Open: func(ctx context.Context, readOnly bool) (DraftLog, error) { return schema.Open(ctx, readOnly) }}
	if err := d.run(fill); err != nil {
		return err
	}
	return schema.Publish(ctx)
}

// RemoveDraft removes the draft that a killed process has left. The error may be ErrExists or ErrBusy.
func (s Schema) RemoveDraft(ctx context.Context) error {
	schema, err := postgres.NewDraft(ctx, s.o)
	if err != nil {
		return err
	}
	return schema.Discard()
}

// CreateIn makes a store in the temporary data directory "work", and syncs it. The callback must call Draft.Fill, and may then add
// other files. The caller publishes the directory, or removes it after an error.
func CreateIn(work string, logger *slog.Logger, fill func(*Draft) error) error {
	path, err := datadir.DatabasePath(work)
	if err != nil {
		return err
	}
	d := &Draft{Open: func(ctx context.Context, readOnly bool) (DraftLog, error) {
		// Lazy delays the writes to the file. That is safe here, because Close saves the database.
		return ReopenSQLite(ctx, sqlite.Options{Path: path, Logger: logger, ReadOnly: readOnly, Lazy: true})
	}}
	if err := d.run(fill); err != nil {
		return err
	}
	return errors.Join(disk.SyncStrictly(filepath.Dir(path)), disk.SyncStrictly(work))
}

// run calls fill, and returns nil only if the draft may be published.
func (d *Draft) run(fill func(*Draft) error) error {
	err := fill(d)
	if err == nil && !d.verified {
		return errors.New("the new store was not verified")
	}
	return err
}

var lockBackoff = wait.Backoff{First: time.Millisecond, Max: 2 * time.Second}

// ReopenSQLite opens a database that this process may just have closed. It retries for about two seconds if the database is locked.
// The lock may outlive Close: a forked child of this process inherits the lock, and holds it until exec.
func ReopenSQLite(ctx context.Context, o sqlite.Options) (DraftLog, error) {
	for attempt := 1; ; attempt++ {
		log, err := sqlite.Open(ctx, o)
		pause := lockBackoff.Pause(attempt)
		if !errors.Is(err, drivers.ErrLocked) || pause == lockBackoff.Max {
			return log, err
		}
		if !wait.Sleep(ctx, pause) {
			return nil, ctx.Err()
		}
	}
}

// Fill writes the empty draft, and verifies it. The callback "compare" should pass over Reader.Entries, and compare them with the source.
// If it is nil or does not call that method, Fill still checks that the draft has what was written.
func (d *Draft) Fill(ctx context.Context, write func(*Writer) error, compare func(*Reader) error) error {
	var seed drivers.BatchID
	if d.Unique {
		rand.Read(seed[:])
	}
	if err := d.write(ctx, seed, write); err != nil {
		return err
	}

	log, err := d.Open(ctx, true)
	if err != nil {
		return err
	}
	r := &Reader{log: log, seed: seed, written: d.end}
	if compare != nil {
		err = compare(r)
	}
	if err == nil && !r.verified {
		err = r.Entries(ctx, func(*drivers.Entry) error { return nil })
	}
	err = errors.Join(err, log.Close())
	d.verified = err == nil
	return err
}

func (d *Draft) write(ctx context.Context, seed drivers.BatchID, write func(*Writer) error) error {
	log, err := d.Open(ctx, false)
	if err != nil {
		return err
	}
	var appending errgroup.Group // has at most one goroutine
	w := &Writer{seed: seed}
	w.send = func(after drivers.End, b *drivers.Batch) error {
		if err := appending.Wait(); err != nil {
			return err
		}
		b.Time = d.Machine.Now()
		appending.Go(contain.Task(ctx, func() error { return log.Append(ctx, after, b) }))
		return nil
	}
	if err = write(w); err == nil {
		err = w.flush()
	}
	d.end = w.end
	return errors.Join(cmp.Or(appending.Wait(), err), log.Close())
}

// End returns the end of the draft's log, after Fill.
func (d *Draft) End() drivers.End { return d.end }

// A batch ends when it reaches one of these limits.
const (
	batchEntries = 5_000
	batchBytes   = 4 << 20
)

// Writer collects the entries of a draft in batches. One batch is appended in the background while the next one fills, so a Writer holds
// two batches in memory. The ID of a batch is a hash of the whole log up to there, so the last ID is a checksum of the log.
type Writer struct {
	// Sent is called after each full batch, for a report of the progress. Optional.
	Sent func()

	send    func(after drivers.End, b *drivers.Batch) error // nil for a Reader, which only computes the IDs
	seed    drivers.BatchID                                 // stands in for the ID before the first batch
	end     drivers.End
	batch   []drivers.Entry
	bytes   int
	lineage mvcc.LineageReader // stamps each ID with the generation that the entries have begun
}

// Add adds an entry. The caller must not change its bytes afterwards.
func (w *Writer) Add(e drivers.Entry) error {
	if mvcc.HoldsLineage(&e) {
		_ = w.lineage.Add(&e) // a barrier never fails
	}
	w.batch = append(w.batch, e)
	w.bytes += len(e.Meta) + len(e.Value)
	if len(w.batch) < batchEntries && w.bytes < batchBytes {
		return nil
	}
	err := w.flush()
	if err == nil && w.Sent != nil {
		w.Sent()
	}
	return err
}

func (w *Writer) flush() error {
	if len(w.batch) == 0 {
		return nil
	}
	after, b := w.end, &drivers.Batch{ID: w.Sum(), Entries: w.batch}
	w.end = drivers.End{Position: after.Position + int64(len(w.batch)), Batch: b.ID}
	w.batch, w.bytes = make([]drivers.Entry, 0, len(w.batch)), 0
	if w.send == nil {
		return nil
	}
	return w.send(after, b)
}

// Sum returns the hash of all entries so far. It is the ID that the present batch would get if it ended here.
func (w *Writer) Sum() (id drivers.BatchID) {
	h := sha256.New()
	previous := cmp.Or(w.end.Batch, w.seed)
	h.Write(previous[:])
	var head []byte
	for i := range w.batch {
		e := &w.batch[i]
		head = binary.AppendUvarint(append(head[:0], e.Kind), uint64(len(e.Meta)))
		head = binary.AppendUvarint(head, uint64(len(e.Value)))
		h.Write(head)
		h.Write(e.Meta)
		h.Write(e.Value)
	}
	copy(id[:], h.Sum(nil))
	w.lineage.Stamp(&id)
	return id
}

// Reader reads a draft back, as a server would load it.
type Reader struct {
	// Read is called after each part of the log, for a report of the progress. Optional.
	Read func()

	log      drivers.Log
	seed     drivers.BatchID
	written  drivers.End
	verified bool // Entries has succeeded
}

// Entries calls fn with each entry and its value. It then returns ErrDiffers unless every byte is as it was written.
func (r *Reader) Entries(ctx context.Context, fn func(*drivers.Entry) error) error {
	again := &Writer{seed: r.seed}
	err := r.scan(ctx, drivers.ScanOptions{Values: true}, func(e *drivers.Entry) error {
		return cmp.Or(again.Add(*e), fn(e))
	})
	if err = cmp.Or(err, again.flush()); err != nil {
		return err
	}
	stored, err := r.log.ReadIndex(ctx)
	if err != nil {
		return err
	}
	if again.end != r.written || stored.End != r.written {
		return Differs("its entries differ from those that were written")
	}
	r.verified = true
	return nil
}

// Metas calls fn with each entry, without its value. That is enough to build an index.
func (r *Reader) Metas(ctx context.Context, fn func(*drivers.Entry) error) error {
	return r.scan(ctx, drivers.ScanOptions{}, fn)
}

func (r *Reader) scan(ctx context.Context, o drivers.ScanOptions, fn func(*drivers.Entry) error) error {
	next := int64(1)
	each := func(entries []drivers.Entry) error {
		for i := range entries {
			if entries[i].Position != next {
				return Differs("position %d is missing", next)
			}
			next++
			if err := fn(&entries[i]); err != nil {
				return err
			}
		}
		if r.Read != nil {
			r.Read()
		}
		return nil
	}
	if followed, ok := r.log.(drivers.Followed); ok {
		_, err := followed.Load(ctx, o.Values, each)
		return err
	}
	return r.log.Scan(ctx, o, each)
}

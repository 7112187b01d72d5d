package etcdfile

import (
	"cmp"
	"errors"
	"fmt"
	"math/bits"
	"os"
	"path/filepath"

	"go.etcd.io/bbolt"
	bbolterrors "go.etcd.io/bbolt/errors"
	"golang.org/x/sync/errgroup"

	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/syncdir"
)

const (
	// A transaction is held in memory, so the Writer commits it when it reaches this many rows or bytes.
	batchRows  = 10_000
	batchBytes = 4 << 20

	// pageSize is fixed on all platforms, so that the same content produces the same file.
	pageSize = 4096
)

const (
	// rowBytes is an upper bound on a row's overhead: its header, revision, other fields, and share of the branch pages.
	rowBytes = 144
	// emptyBytes is an upper bound on the size of a file without rows.
	emptyBytes = 64 << 10
)

// The limits of a Writer on a 32-bit processor.
const (
	// bbolt maps the whole file. The next size of its mapping is 2 GiB, for which a process seldom has room.
	maxFile32 = 1 << 30
	// bbolt panics at a page of 256 MiB, and keeps several rows in a page however large they are.
	maxRow32 = 32 << 20
)

// EstimateSize estimates a file's size from the number of rows and the bytes of their keys and values. The estimate is always too high.
// For tiny rows it is up to three times the real size.
//
// The estimate includes wasted space, because a row that does not fit into the current page starts a new page. The waste per row is
// taken to be the row's size or half a page, whichever is less. Very large rows waste more: a batch then holds only a few rows, and
// each batch rewrites the last page of the previous batch.
func EstimateSize(rows, bytes int64) int64 {
	wasted := min(bytes, rows*pageSize/2)
	if bytes > rows*(batchBytes/64) {
		wasted = bytes / 2
	}
	return emptyBytes + bytes + rows*rowBytes + wasted
}

// Writer writes a database file. It holds only one batch of rows in memory.
// On a 32-bit processor it refuses a file of more than about 1 GiB, and a row of more than 32 MiB.
type Writer struct {
	path string
	db   *bbolt.DB
	err  error // set once the Writer has failed or is closed

	tx    *bbolt.Tx // the current batch, or nil
	rows  int       // rows in the batch
	arena []byte    // keeps the batch's values until the commit, because bbolt does not copy them earlier
	key   []byte    // reusable buffer for a row's key

	syncing errgroup.Group // the background sync
	last    Revision       // revision of the last row
}

// Create creates a new file in an existing directory. The file is valid only after Finish. The caller must always call Close.
func Create(path string) (*Writer, error) {
	created := false
	exclusive := func(name string, flag int, mode os.FileMode) (*os.File, error) {
		file, err := os.OpenFile(name, flag|os.O_EXCL, mode)
		created = err == nil
		return file, err
	}
	db, err := bbolt.Open(path, 0o600, &bbolt.Options{
		OpenFile: exclusive,
		PageSize: pageSize,
		// Until Finish, bbolt does not sync when it commits or when it grows the file.
		NoSync:     true,
		NoGrowSync: true,
		// Like etcd, do not store the list of free pages. etcd finds the free pages when it opens the file.
		NoFreelistSync: true,
		NoStatistics:   true,
	})
	if err != nil {
		err = fmt.Errorf("etcdfile: create: %w", err)
		if created {
			err = errors.Join(err, os.Remove(path))
		}
		return nil, err
	}
	if bits.UintSize == 32 {
		db.MaxSize = maxFile32
	}
	return &Writer{path: path, db: db, arena: make([]byte, 0, batchBytes)}, nil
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
	return w.put(keyBucket, w.key, row.KeyValue)
}

// put writes into a bucket. It does not retain key or value.
func (w *Writer) put(bucket string, key, value []byte) error {
	if bits.UintSize == 32 && len(value) > maxRow32 {
		return w.fail(errTooLarge32)
	}
	if w.rows == batchRows || w.rows > 0 && len(w.arena)+len(value) > cap(w.arena) {
		if err := w.commit(); err != nil {
			return err
		}
		// Sync each batch while the next one is built. One large sync would delay a server that writes to the same disk.
		if err := w.syncing.Wait(); err != nil {
			return w.fail(err)
		}
		w.syncing.Go(w.db.Sync)
	}
	if err := w.begin(); err != nil {
		return err
	}
	b := w.tx.Bucket([]byte(bucket))
	if b == nil {
		var err error
		if b, err = w.tx.CreateBucket([]byte(bucket)); err != nil {
			return w.fail(err)
		}
	}
	// Fill the pages completely. Large buckets are written in key order, so pages need no room for later inserts.
	b.FillPercent = 1
	// Copy the value into w.arena. If the value does not fit, append allocates a separate buffer, and w.arena stays unchanged.
	at := len(w.arena)
	held := append(w.arena, value...)
	if cap(held) == cap(w.arena) {
		w.arena = held
	}
	if err := b.Put(key, held[at:len(held):len(held)]); err != nil {
		return w.fail(err)
	}
	w.rows++
	return nil
}

func (w *Writer) begin() (err error) {
	if w.err != nil || w.tx != nil {
		return w.err
	}
	if w.tx, err = w.db.Begin(true); err != nil {
		return w.fail(err)
	}
	return nil
}

func (w *Writer) commit() error {
	if w.err != nil || w.tx == nil {
		return w.err
	}
	tx := w.tx
	w.tx, w.rows = nil, 0
	if err := tx.Commit(); err != nil {
		return w.fail(errors.Join(err, rollback(tx)))
	}
	w.arena = w.arena[:0]
	return nil
}

// sync makes the committed batches durable.
func (w *Writer) sync() error {
	if err := cmp.Or(w.syncing.Wait(), disk.SyncBy(w.db.Path(), w.db.Sync)); err != nil {
		return w.fail(err)
	}
	return nil
}

// rollback rolls a transaction back, unless it is already closed.
func rollback(tx *bbolt.Tx) error {
	if err := tx.Rollback(); !errors.Is(err, bbolterrors.ErrTxClosed) {
		return err
	}
	return nil
}

func (w *Writer) fail(err error) error {
	if errors.Is(err, bbolterrors.ErrMaxSizeReached) {
		err = errTooLarge32
	}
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
	if err := w.putMeta(m); err != nil {
		return err
	}
	size, err := w.seal(m)
	if err != nil {
		return err
	}
	w.err = ErrClosed
	db := w.db
	w.db = nil
	if err := db.Close(); err != nil {
		return w.abandon(err)
	}
	if err := trimFile(w.path, size); err != nil {
		return w.abandon(err)
	}
	return nil
}

// seal commits the bucket "meta", which marks the file as complete. It syncs all other buckets first. It returns the used size in bytes.
func (w *Writer) seal(m *Meta) (size int64, err error) {
	for _, name := range plainBuckets() {
		if err := w.begin(); err != nil {
			return 0, err
		}
		if _, err := w.tx.CreateBucketIfNotExists([]byte(name)); err != nil {
			return 0, w.fail(err)
		}
	}
	if err := w.commit(); err != nil {
		return 0, err
	}
	w.db.NoSync = false // from now on, each commit syncs its data pages and then its meta page
	if err := w.sync(); err != nil {
		return 0, err
	}
	if err := w.putState(m); err != nil {
		return 0, err
	}
	if err := w.commit(); err != nil {
		return 0, err
	}
	// Commit an empty transaction, so that both meta pages describe the complete file.
	if err := w.begin(); err != nil {
		return 0, err
	}
	size = w.tx.Size()
	return size, cmp.Or(w.commit(), w.syncing.Wait())
}

// trimFile removes the space that bbolt has reserved after the last page.
func trimFile(path string, size int64) error {
	file, err := os.OpenFile(path, os.O_RDWR, 0)
	if err != nil {
		return err
	}
	if err := errors.Join(file.Truncate(size), disk.SyncFile(file), file.Close()); err != nil {
		return err
	}
	return syncdir.Sync(filepath.Dir(path))
}

// Close releases the Writer. It removes the file unless Finish has succeeded.
func (w *Writer) Close() error {
	if w.db == nil {
		return nil
	}
	w.err = cmp.Or(w.err, ErrClosed)
	var err error
	if w.tx != nil {
		err = rollback(w.tx)
	}
	err = errors.Join(err, w.syncing.Wait(), w.db.Close())
	w.tx, w.db = nil, nil
	return w.abandon(err)
}

func (w *Writer) abandon(err error) error {
	if f, err := os.OpenFile(w.path, os.O_WRONLY, 0); err == nil {
		shrink(f)
		_ = f.Close()
	}
	if err := errors.Join(err, os.Remove(w.path)); err != nil {
		return fmt.Errorf("etcdfile: write %s: %w", w.path, err)
	}
	return nil
}

package raft

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"sync"
	"sync/atomic"

	"golang.org/x/sync/semaphore"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/raft/internal/copywatch"
	"github.com/keelson-io/keelson/drivers/raft/internal/wal"
	"github.com/keelson-io/keelson/drivers/sqlite"
	"github.com/keelson-io/keelson/internal/base/wait"
)

var (
	_ drivers.Replica      = (*Log)(nil)
	_ drivers.Filler       = (*Log)(nil)
	_ drivers.ReadCounter  = (*Log)(nil)
	_ drivers.Sizer        = (*Log)(nil)
	_ drivers.Checker      = (*Log)(nil)
	_ drivers.Defragmenter = (*Log)(nil)
	_ drivers.Checksummed  = (*Log)(nil)
	_ drivers.DamageLoader = (*Log)(nil)
	_ drivers.Uncacher     = (*Log)(nil)
)

// Log is one member's replica of the log. See the package comment.
type Log struct {
	opts   Options
	logger *slog.Logger
	nonce  uint64 // random; distinguishes this process's read requests from those of earlier processes

	// wal is the Raft log, or nil if there is none yet. Log.known is the state that Open recovered from it.
	wal   *wal.WAL
	known recovered
	tail  *tail
	// endUncertain is set by Open; see EndUncertain.
	endUncertain bool
	// reservedFile is set while the Raft log has the note of drivers.Relaxer.
	reservedFile atomic.Bool
	// markSaved is set once the database file has a mark, which proves to a later start that a Raft log existed (R2).
	markSaved atomic.Bool
	identity  atomic.Pointer[Identity] // the cluster and member that own the Raft log
	// node is nil before Start.
	node    atomic.Pointer[node]
	started wait.Signal // signaled when Start has set Log.node

	// dbMu guards Log.db. Users of the database take the read lock. Log.replace cancels dbCtx, then takes the write lock.
	dbMu        wait.RWMutex
	db          *sqlite.Log
	dbCtx       context.Context
	cancelDBCtx context.CancelFunc
	swapped     bool // a copy was renamed into place, but is not open yet
	replaced    wait.Signal
	epoch       atomic.Uint64 // counts how often a fetched copy has replaced the database
	healed      int64         // the rows that were healed in databases which have been replaced since

	current atomic.Pointer[sqlite.Log] // the database that was opened last, for callers that must not wait for dbMu

	// These fields serve Log.heal. Log.replayed is nil until Open has replayed a Raft log.
	replayed atomic.Pointer[replayedLog]
	missed   recent[int64]  // positions that were just searched in vain
	silent   recent[uint64] // members that have not answered in time

	flushing          wait.Mutex          // held during a flush
	copying           *semaphore.Weighted // keeps scrubs from running during ServeCopy or Load; see lockForCopy and lockForScrub
	freed             wait.Signal         // signaled when the semaphore above is released
	saveRequests      chan struct{}
	raftLog, database diskState
	inReserve         atomic.Bool // see disk.go
	copyTooLarge      atomic.Bool
	// unresolved is set while the outcome of an append is not known.
	unresolved atomic.Bool
	copies     copies
	forced     bool // ForceNew or ForceNewFromDatabase was called; not used after Start
	// awaitsFirst records whether this member was still waiting for its first Raft entry when Start was called; see AwaitsFirstEntry.
	// Start sets the field before it creates the network.
	awaitsFirst atomic.Bool

	// copyWatcher detects other programs that copy the data directory. The field "holding" remembers whether such a copy was running at
	// the last check, so that each copy is logged only once.
	copyWatcher copywatch.Watcher
	holding     atomic.Bool

	background sync.WaitGroup
	ctx        context.Context // ends with Close
	stop       context.CancelFunc
	// diskWaitCtx limits the wait for space on a full disk. It ends when Run returns or Close is called.
	diskWaitCtx    context.Context
	cancelDiskWait context.CancelFunc
	closeOnce      wait.Once
	closeErr       error
}

// withDB calls fn with the database. Use it for slow operations. When a fetched copy is about to replace the
// database, fn's context is canceled.
func (l *Log) withDB(ctx context.Context, fn func(context.Context, *sqlite.Log) error) error {
	l.dbMu.RLock()
	defer l.dbMu.RUnlock()
	if l.db == nil {
		return drivers.ErrClosed
	}
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	defer context.AfterFunc(l.dbCtx, func() { cancel(errReplaced) })()
	err := fn(ctx, l.db)
	switch {
	case err == nil:
	case l.ctx.Err() != nil:
		return fmt.Errorf("%w: %w", drivers.ErrClosed, err)
	case errors.Is(context.Cause(ctx), errReplaced):
		return fmt.Errorf("%w: %w", errReplaced, err)
	}
	return err
}

// outsideDB lets a function of withDB run a caller's callback without the lock. The callback may be slow, or use this Log again, and
// would then deadlock with a replacement of the database that waits for the lock. outsideDB returns errReplaced if f is no longer the database.
func (l *Log) outsideDB(f *sqlite.Log, callback func()) (err error) {
	l.dbMu.RUnlock()
	defer func() {
		if l.dbMu.RLock(); l.db != f {
			err = errReplaced
		}
	}()
	callback()
	return nil
}

// withDBLocked calls fn with the database. Use it only for quick operations, because a fetched copy cannot replace
// the database until fn returns.
func (l *Log) withDBLocked(fn func(*sqlite.Log) error) error {
	l.dbMu.RLock()
	defer l.dbMu.RUnlock()
	if l.db == nil {
		return drivers.ErrClosed
	}
	return fn(l.db)
}

// allCopies is the full capacity of the semaphore Log.copying. A scrub acquires all of it, and a copy or a load acquires 1.
const allCopies = math.MaxInt64

// lockForCopy waits until no scrub is running, and then blocks scrubs until release is called.
func (l *Log) lockForCopy(ctx context.Context) (release func(), err error) {
	if err := l.copying.Acquire(ctx, 1); err != nil {
		return nil, err
	}
	return func() { l.release(1) }, nil
}

// lockForScrub waits until no ServeCopy or Load is running, and then blocks both until release is called. It retries TryAcquire
// instead of calling Acquire. A waiting Acquire would block new calls of ServeCopy and Load until the slowest running call has ended.
func (l *Log) lockForScrub(ctx context.Context) (release func(), err error) {
	for {
		freed := l.freed.Next()
		if l.copying.TryAcquire(allCopies) {
			return func() { l.release(allCopies) }, nil
		}
		select {
		case <-freed:
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
}

func (l *Log) release(n int64) {
	l.copying.Release(n)
	l.freed.All()
}

var errReplaced = errors.New("the database is being replaced by a newer copy")

func (l *Log) flushedEnd() (end drivers.End, mark sqlite.Mark) {
	_ = l.withDBLocked(func(f *sqlite.Log) error {
		end, mark = f.LastMark()
		return nil
	})
	return end, mark
}

// saved returns the log's end and the last mark as they are in the database file. Changes that are only in memory do not count.
func (l *Log) saved() (end drivers.End, mark sqlite.Mark) {
	_ = l.withDBLocked(func(f *sqlite.Log) error {
		end, mark = f.Saved()
		return nil
	})
	return end, mark
}

func (l *Log) usable(ctx context.Context) error {
	l.opts.Machine.Yield()
	if l.ctx.Err() != nil {
		return drivers.ErrClosed
	}
	return ctx.Err()
}

// ReadIndex implements drivers.Log; see reads.go. It returns drivers.ErrNoQuorum if no majority answers within Options.Timeout, and
// drivers.ErrNoLeader if this member's Raft loop is stalled (see disk.go), or its Raft log has proved wrong.
func (l *Log) ReadIndex(ctx context.Context) (b drivers.Bounds, err error) {
	if err := l.usable(ctx); err != nil {
		return b, fmt.Errorf("read index: %w", err)
	}
	n := l.node.Load()
	if n == nil || n.localReads.Load() {
		b = l.Known()
	} else {
		b, err = n.readIndex(ctx)
	}
	if errors.Is(err, drivers.ErrCorrupt) || errors.Is(err, drivers.ErrDiverged) {
		// Failure has the cause. The caller must not take it for damage in the data that it reads.
		return b, fmt.Errorf("read index: %w: %v", drivers.ErrNoLeader, err)
	}
	if err == nil && l.unresolved.Load() {
		l.unresolved.Store(false)
	}
	return b, err
}

// Known implements drivers.Replica.
func (l *Log) Known() drivers.Bounds {
	var b drivers.Bounds
	_ = l.withDBLocked(func(f *sqlite.Log) error {
		b = f.Bounds()
		return nil
	})
	b.End, _ = l.tail.ends()
	return b
}

// Scan implements drivers.Log.
func (l *Log) Scan(ctx context.Context, opts drivers.ScanOptions, fn func([]drivers.Entry) error) error {
	if err := l.usable(ctx); err != nil {
		return fmt.Errorf("scan: %w", err)
	}
	// Read the tail first, so that a batch that is flushed during the scan is returned exactly once.
	batches := l.tail.allUnflushed()
	upTo := cmp.Or(opts.UpTo, math.MaxInt64)
	inDB := opts
	if len(batches) > 0 {
		inDB.UpTo = min(upTo, batches[0].after.Position)
	}
	if len(batches) == 0 || inDB.UpTo > opts.After {
		if err := l.scanDB(ctx, inDB, fn); err != nil {
			return err
		}
	}
	for _, a := range batches {
		first, end := max(opts.After, a.after.Position), min(upTo, a.end().Position)
		if first >= end {
			continue
		}
		if err := l.usable(ctx); err != nil {
			return err
		}
		part := cloned(a.batch.Entries[first-a.after.Position:end-a.after.Position], opts.Values)
		if opts.Times && end == a.end().Position {
			part[len(part)-1].Written = a.batch.Time.UnixMilli()
		}
		if err := fn(part); err != nil {
			return err
		}
	}
	return nil
}

// scanDB scans the database. If a fetched copy replaces the database meanwhile, the scan continues in the copy. That is safe because
// the copy has the same entries, except for scrubbed ones.
func (l *Log) scanDB(ctx context.Context, opts drivers.ScanOptions, fn func([]drivers.Entry) error) error {
	for {
		var ended error
		err := l.withDB(ctx, func(ctx context.Context, f *sqlite.Log) error {
			return f.Scan(ctx, opts, func(entries []drivers.Entry) error {
				opts.After = entries[len(entries)-1].Position
				replaced := l.outsideDB(f, func() { ended = fn(entries) })
				return cmp.Or(ended, replaced)
			})
		})
		switch {
		case ended != nil:
			return ended
		case !errors.Is(err, errReplaced) || ctx.Err() != nil:
			return err
		case opts.UpTo > 0 && opts.After >= opts.UpTo:
			return nil
		}
	}
}

// Load implements drivers.Followed. It blocks this member's scrubs while it runs. If a copy from another member replaces the database
// during the call, Load returns drivers.ErrEpoch. That member may have scrubbed entries that Load needs.
func (l *Log) Load(ctx context.Context, values bool, fn func([]drivers.Entry) error) (drivers.Bounds, error) {
	return l.load(ctx, drivers.ScanOptions{Values: values}, fn)
}

// LoadDamaged implements drivers.DamageLoader.
func (l *Log) LoadDamaged(ctx context.Context, fn func([]drivers.Entry) error) (drivers.Bounds, error) {
	return l.load(ctx, drivers.ScanOptions{Values: true, Damaged: true}, fn)
}

func (l *Log) load(ctx context.Context, opts drivers.ScanOptions, fn func([]drivers.Entry) error) (drivers.Bounds, error) {
	release, err := l.lockForCopy(ctx)
	if err != nil {
		return drivers.Bounds{}, err
	}
	defer release()
	epoch := l.Epoch()
	b := l.Known()
	if b.End.Position == 0 {
		return b, nil
	}
	opts.UpTo = b.End.Position
	if err := l.Scan(ctx, opts, fn); err != nil {
		return b, err
	}
	if l.Epoch() != epoch {
		return b, fmt.Errorf("load: %w: %w", drivers.ErrEpoch, errReplaced)
	}
	return b, nil
}

// errEnough is returned by a callback to stop reading the database.
var errEnough = errors.New("enough")

// Follow implements drivers.Log.
func (l *Log) Follow(ctx context.Context, after drivers.End, fn func(*drivers.Batch) error) error {
	for {
		moved := l.tail.moved.Next()
		batches, ok, err := l.tail.since(after)
		switch {
		case err != nil:
			return fmt.Errorf("follow after %d: %w", after.Position, err)
		case !ok:
			if after, err = l.followDB(ctx, after, fn); err != nil {
				return err
			}
			continue
		}
		for _, a := range batches {
			if err := l.usable(ctx); err != nil {
				return fmt.Errorf("follow after %d: %w", after.Position, err)
			}
			b := *a.batch
			b.Entries = cloned(b.Entries, true)
			if err := fn(&b); err != nil {
				return err
			}
			after = a.end()
		}
		if len(batches) > 0 {
			continue
		}
		select {
		case <-moved:
		case <-ctx.Done():
			return ctx.Err()
		case <-l.ctx.Done():
			return fmt.Errorf("follow: %w", drivers.ErrClosed)
		}
	}
}

// followDB passes batches to fn up to the current end of the database, and returns the end that was reached.
func (l *Log) followDB(ctx context.Context, after drivers.End, fn func(*drivers.Batch) error) (drivers.End, error) {
	at := after
	var ended error
	err := l.withDB(ctx, func(ctx context.Context, f *sqlite.Log) error {
		upTo, _ := f.LastMark()
		return f.Follow(ctx, after, func(b *drivers.Batch) error {
			replaced := l.outsideDB(f, func() { ended = fn(b) })
			if ended != nil {
				return ended
			}
			at = drivers.End{Position: at.Position + int64(len(b.Entries)), Batch: b.ID}
			if at.Position >= upTo.Position {
				return errEnough
			}
			return replaced
		})
	})
	switch {
	case ended != nil:
		return at, ended
	case errors.Is(err, errEnough), errors.Is(err, errReplaced) && ctx.Err() == nil:
		return at, nil
	}
	return at, err
}

// Values implements drivers.Log.
func (l *Log) Values(ctx context.Context, positions []int64, dst [][]byte) error {
	if err := l.usable(ctx); err != nil {
		return fmt.Errorf("values: %w", err)
	}
	if len(dst) != len(positions) {
		return fmt.Errorf("values: %d positions and room for %d", len(positions), len(dst))
	}
	var missing []int64
	var at []int
	for i, p := range positions {
		if e, ok := l.tail.entry(p); ok {
			dst[i] = bytes.Clone(e.Value)
			continue
		}
		missing, at = append(missing, p), append(at, i)
	}
	if len(missing) == 0 {
		return nil
	}
	got := make([][]byte, len(missing))
	err := l.withDBLocked(func(f *sqlite.Log) error { return f.Values(ctx, missing, got) })
	for i, v := range got { // also after an error: with *drivers.DamagedValues, the other values count
		dst[at[i]] = v
	}
	return err
}

// Fill implements drivers.Filler.
func (l *Log) Fill(ctx context.Context, positions []int64, slots [][]byte) bool {
	var missing []int64
	var empty [][]byte
	for i, p := range positions {
		if e, ok := l.tail.entry(p); ok && len(e.Value) == len(slots[i]) {
			copy(slots[i], e.Value)
		} else {
			missing, empty = append(missing, p), append(empty, slots[i])
		}
	}
	filled := false
	_ = l.withDBLocked(func(f *sqlite.Log) error {
		filled = f.Fill(ctx, missing, empty)
		return nil
	})
	return filled && l.usable(ctx) == nil
}

// Scrub implements drivers.Log. Each member scrubs its own database. A crash may undo the scrubs since the last save.
func (l *Log) Scrub(ctx context.Context, positions []int64) error {
	return l.ScrubIn(ctx, l.Epoch(), positions)
}

// Epoch implements drivers.Followed: it increases each time a fetched copy replaces the database.
func (l *Log) Epoch() uint64 { return l.epoch.Load() }

// ScrubIn implements drivers.Followed.
func (l *Log) ScrubIn(ctx context.Context, epoch uint64, positions []int64) error {
	if l.unresolved.Load() {
		return fmt.Errorf("scrub: %w", drivers.ErrUnresolved)
	}
	release, err := l.lockForScrub(ctx)
	if err != nil {
		return fmt.Errorf("scrub: %w", err)
	}
	defer release()
	if len(positions) > 0 {
		if end, _ := l.tail.ends(); positions[len(positions)-1] >= end.Position {
			return fmt.Errorf("scrub: position %d is not below the log's last, %d", positions[len(positions)-1], end.Position)
		}
		// Flush, so that the entries to be scrubbed are in the database. Then drop them from the tail, or readers would still see them.
		if err := l.flush(ctx); err != nil {
			return fmt.Errorf("scrub: %w", err)
		}
		l.tail.dropFlushed()
	}
	return l.withDBLocked(func(f *sqlite.Log) error {
		if l.epoch.Load() != epoch {
			return fmt.Errorf("scrub: %w", drivers.ErrEpoch)
		}
		return f.Scrub(ctx, positions)
	})
}

// Moved implements drivers.Followed.
func (l *Log) Moved(ctx context.Context, than drivers.End) error {
	for {
		other := l.tail.other.Next()
		if l.tail.movedByOthers(than) {
			return nil
		}
		select {
		case <-other:
		case <-ctx.Done():
			return ctx.Err()
		case <-l.ctx.Done():
			return drivers.ErrClosed
		}
	}
}

// Size implements drivers.Sizer. It counts the database and the unflushed batches. Like etcd, it leaves out the Raft log.
func (l *Log) Size(ctx context.Context) (total, inUse int64, err error) {
	err = l.withDBLocked(func(f *sqlite.Log) error {
		total, inUse, err = f.Size(ctx)
		return err
	})
	inUse += int64(l.tail.missingBytes())
	return max(total, inUse), inUse, err
}

// Reading returns the number of database reads in progress.
func (l *Log) Reading() (n int) {
	_ = l.withDBLocked(func(f *sqlite.Log) error {
		n = f.Reading()
		return nil
	})
	return n
}

// Check implements drivers.Checker.
func (l *Log) Check(ctx context.Context, report func(string)) error {
	defer l.copyWatcher.Reset() // Check opens the database file again, which must not count as a copy by another program
	return l.withDB(ctx, func(ctx context.Context, f *sqlite.Log) error { return f.Check(ctx, report) })
}

// Integrity implements drivers.Checksummed.
func (l *Log) Integrity() (i drivers.Integrity) {
	l.dbMu.RLock()
	defer l.dbMu.RUnlock()
	if l.db != nil {
		i = l.db.Integrity()
	}
	i.Healed += l.healed
	return i
}

// Uncache implements drivers.Uncacher, for the database.
func (l *Log) Uncache() error { return l.withDBLocked((*sqlite.Log).Uncache) }

// Defragment implements drivers.Defragmenter. Once the log has started, it also erases the scrubbed values from the Raft log.
func (l *Log) Defragment(ctx context.Context) error {
	defer l.measureRoom(ctx)
	if err := l.flush(ctx); err != nil {
		return fmt.Errorf("defragment: %w", err)
	}
	err := l.withDB(ctx, func(ctx context.Context, f *sqlite.Log) error { return f.Defragment(ctx) })
	if n := l.node.Load(); err == nil && n != nil {
		if err := n.erase(ctx); err != nil {
			return fmt.Errorf("erase deleted values from the Raft log: %w", err)
		}
	}
	return err
}

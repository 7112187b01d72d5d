package sqllog

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/reminder"
	"github.com/keelson-io/keelson/internal/base/spans"
	"github.com/keelson-io/keelson/internal/damage"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// Errors that a Store returns. A Store also returns errors from the packages mvcc and drivers.
var (
	// ErrStopped: the store has been shut down.
	ErrStopped = errors.New("sqllog: the store has stopped")
	// ErrTimeout: the log took too long; the request may or may not take effect.
	ErrTimeout = errors.New("sqllog: the log took too long")
	// ErrStalled: this server is stalled, for example by a hanging disk, and may have lost leadership (see drivers.Replica). The request
	// may or may not take effect.
	ErrStalled = errors.New("sqllog: this server is blocked")
	// ErrStorage: the log could not be written or read; nothing was changed.
	ErrStorage = errors.New("sqllog: storage failed")
)

// Store is a key-value store on top of a log. It appends writes to the log, and uses an in-memory index to serve reads.
type Store struct {
	opts Options
	log  drivers.Log
	// The next three fields are s.log, converted to each of its optional interfaces. A field is nil if s.log lacks that interface.
	followed drivers.Followed
	shared   drivers.Shared
	replica  drivers.Replica
	index    atomic.Pointer[mvcc.Index]
	cache    *cacheShare
	scrubber *scrubber
	hashes   hashes
	damages  damages
	peaks    peaks
	steps    stepWatch
	buffer   *buffer // nil without Options.Relaxed
	crashed  bool    // Begin must raise the revision
	raiseTo  int64   // set by its first attempt

	lostLeases *lostLeases // nil unless this run is relaxed, or follows the crash of a relaxed one

	calls    chan *call
	callPool sync.Pool // reuses *call values
	edits    chan edit
	stopped  chan struct{}
	failure  atomic.Pointer[error] // the error of the last append
	// unreadable holds the latest storage error of a read from the log. The next successful read of values sets it to nil.
	unreadable atomic.Pointer[error]
	// catchUps counts the calls of Store.catchUp. caughtUp is the number of the newest that has succeeded; only the commit loop uses it.
	catchUps atomic.Uint64
	caughtUp uint64
	// These limit how often a lasting failure is logged.
	writeReminder, readReminder, flightReminder reminder.Reminder
	timedOut                                    atomic.Pointer[batchTimeout]
	// diverged is set when the log has lost or replaced entries that this server has served. It is never cleared.
	diverged atomic.Pointer[error]
	// Only the commit loop uses these fields.
	begunIn   tenure      // in which this server has last begun a generation
	timeout   *time.Timer // runs while a batch is unanswered
	pipeline  pipeline
	doubts    []*doubt // the last appends, while their outcome is unknown
	contended int      // batches lock the log while this is above 0 (turn.go)
	singles   int      // the number of consecutive batches with one request

	arrivals   arrivals
	awaitsTurn atomic.Bool // set during takeTurn
}

// Open loads the log and builds the index. Reads work at once. Writes wait until Run is called.
func Open(ctx context.Context, opts Options) (*Store, error) {
	opts.EnsureDefaults()
	if opts.Cache == nil {
		opts.Cache = NewCache(opts.CacheBytes)
	}
	s := &Store{
		opts:    opts,
		log:     opts.Log,
		cache:   opts.Cache.share(),
		calls:   make(chan *call, opts.MaxWaiting),
		edits:   make(chan edit),
		stopped: make(chan struct{}),
	}
	s.damages.list = damage.NewList()
	s.callPool.New = func() any { return &call{done: make(chan struct{}, 1)} }
	s.followed, _ = s.log.(drivers.Followed)
	s.shared, _ = s.log.(drivers.Shared)
	s.replica, _ = s.log.(drivers.Replica)
	if opts.Relaxed == nil {
		s.pipeline.log, _ = s.log.(drivers.Pipeliner)
	}
	s.scrubber = newScrubber(s)
	if err := s.open(ctx); err != nil {
		return nil, fmt.Errorf("load the log: %w", err)
	}
	s.timedOut.Store(&batchTimeout{make(chan struct{})})
	return s, nil
}

// open loads the log for the first time.
func (s *Store) open(ctx context.Context) error {
	ix, err := s.loadToServe(ctx, s.scrubber.found)
	if err != nil {
		return err
	}
	s.index.Store(ix)
	s.crashed = drivers.IsReserved(s.log)
	if s.crashed || s.opts.Relaxed != nil {
		s.lostLeases = &lostLeases{start: time.Now()}
	}
	if s.opts.Relaxed != nil {
		if s.buffer, err = newBuffer(s); err != nil {
			return err
		}
	}
	return s.scrubber.open(ctx)
}

// Close gives the store's share of Options.Cache back. Call it when the store is no longer needed. It does not stop Run, and does not
// close the log. Later reads fetch all their values from the log.
func (s *Store) Close() { s.cache.close() }

// Index returns the current index, which reflects every write that this server has acknowledged.
func (s *Store) Index() *mvcc.Index { return s.index.Load() }

// Linearizable returns an index with every write that any server acknowledged before the call.
func (s *Store) Linearizable(ctx context.Context) (*mvcc.Index, error) {
	if err := s.divergedErr(); err != nil {
		return nil, err
	}
	defer spans.Start(ctx).End(spans.ReadIndex)
	before := s.index.Load()
	bounds, err := s.log.ReadIndex(ctx)
	if err != nil {
		return nil, s.readFailed(ctx, err)
	}
	ix := s.index.Load()
	switch {
	case behind(bounds.End, before.End):
		// The log seems to have lost entries. Check again in the commit loop, where this server cannot append at the same time.
		err = s.syncLoop(ctx)
	case ix.End.Position < bounds.End.Position:
		err = s.edit(ctx, edit{upTo: bounds.End.Position})
	default:
		return ix, nil
	}
	if err != nil {
		return nil, err
	}
	return s.index.Load(), nil
}

// behind reports whether the log has lost entries. It compares the log's current end with an end that was seen earlier.
func behind(end, seen drivers.End) bool {
	return end.Position < seen.Position || end.Position == seen.Position && end.Batch != seen.Batch
}

// divergedErr normally returns nil. Once the log has lost or replaced entries that this server has served, it returns the
// error that all requests get.
func (s *Store) divergedErr() error {
	if p := s.diverged.Load(); p != nil {
		return *p
	}
	return nil
}

// stalled returns a channel that is closed when this server stalls. It returns nil if the log is not a replica.
func (s *Store) stalled() <-chan struct{} {
	if s.replica == nil {
		return nil
	}
	return s.replica.Halted()
}

// epoch returns a counter that rises when the database may have lost commits. It returns 0 if the log has no such counter.
func (s *Store) epoch() uint64 {
	if s.followed == nil {
		return 0
	}
	return s.followed.Epoch()
}

// isLeaderError reports whether err is about leadership or quorum. Such an error is not a storage failure.
func isLeaderError(err error) bool {
	return errors.Is(err, drivers.ErrNotLeader) || errors.Is(err, drivers.ErrNoLeader) || errors.Is(err, drivers.ErrNoQuorum)
}

// Failure returns the error that prevents writes or reads. The result is based on the last write and the last read. It
// returns nil if the store is healthy.
func (s *Store) Failure() error {
	for _, p := range []*error{s.diverged.Load(), s.failure.Load(), s.unreadable.Load()} {
		if p != nil {
			return *p
		}
	}
	select {
	case <-s.timedOut.Load().c: // a flight may have landed, but writes fail until the last late one is answered
		return ErrTimeout
	default:
		return nil
	}
}

// readFailed records a read error for the health checks. It returns the error that the request should get, or nil if err is nil.
func (s *Store) readFailed(ctx context.Context, err error) error {
	if err == nil || errors.Is(err, drivers.ErrScrubbed) || isLeaderError(err) || ctx.Err() != nil {
		return err // not a storage failure
	}
	if errors.Is(err, drivers.ErrCorrupt) {
		return s.readDamaged(err, nil) // the store does not fail, because a restart would repair nothing
	}
	if s.unreadable.Swap(&err) == nil {
		s.readReminder.Over()
	}
	if s.readReminder.Due(err.Error()) {
		s.opts.Logger.Error("the log cannot be read", "error", err)
	}
	return fmt.Errorf("%w: %w", ErrStorage, err)
}

// probeRoom is how many bytes Probe appends. A smaller write might fit on a disk that is too full for the writes of clients.
const probeRoom = 64 << 10

// Probe tests whether the log works again, by appending an entry that changes no data. If the last read failed, Probe also reads
// an entry. If the log is read-only but can be read, the error is drivers.ErrReadOnly without ErrStorage.
func (s *Store) Probe(ctx context.Context) error {
	switch _, err := s.Do(ctx, &mvcc.Barrier{Room: probeRoom}, probeRoom); {
	case errors.Is(err, drivers.ErrNotLeader):
		s.failure.Store(nil) // a follower does not append, so an old write error no longer matters
	case err != nil && !errors.Is(err, drivers.ErrReadOnly):
		return err
	}
	if s.unreadable.Load() == nil {
		return s.Failure()
	}
	bounds, err := s.log.ReadIndex(ctx)
	if err == nil {
		// Read the last entry of the log, because a scrub never deletes that one.
		err = s.log.Values(ctx, []int64{bounds.End.Position}, make([][]byte, 1))
	}
	// ErrScrubbed means that the entry is no longer the last one. The read itself worked. So did a read that found damage.
	if err != nil && !errors.Is(err, drivers.ErrScrubbed) && !errors.Is(err, drivers.ErrCorrupt) {
		return s.readFailed(ctx, err)
	}
	s.unreadable.Store(nil)
	return s.Failure()
}

package sqllog

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/damage"
	"github.com/keelson-io/keelson/internal/base/logging"
	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/internal/base/spans"
	"github.com/keelson-io/keelson/internal/lineage"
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
	writeReminder, readReminder, flightReminder logging.Reminder
	timedOut                                    atomic.Pointer[batchTimeout]
	// diverged is set when the log has lost or replaced entries that this server has served. It is never cleared.
	diverged atomic.Pointer[error]
	// Only the commit loop uses these fields.
	begunIn   tenure      // in which this server has last begun a generation
	timeout   *time.Timer // runs while a batch is unanswered
	pipeline  pipeline
	doubts    []*doubt // the last appends, while their outcome is unknown
	contended int      // batches lock the log while this is above 0 (follow.go)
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
	room := probeRoom
	if errors.Is(s.Failure(), ErrTimeout) { // probes queue up behind a write that hangs, and large ones could then fill the quota
		room = 0
	}
	switch _, err := s.Do(ctx, &mvcc.Barrier{Room: room}, room); {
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

// Options configures a Store.
type Options struct {
	// Log is the log to serve. Required.
	Log drivers.Log
	// Logger receives messages for operators. Default: slog.Default.
	Logger *slog.Logger
	// Server returns the member ID that is written into batches. Default: 0.
	Server func() uint64
	// MinLeaseTTL is the shortest TTL that a lease can get, in seconds. Default 2.
	MinLeaseTTL int64
	// Term returns the term in which this server is the leader. Lease expiries and checkpoints from other terms have no effect. Default 0.
	Term func() uint64
	// Cache holds recently used values. Several stores may share one. Default: a cache of CacheBytes for this store alone.
	Cache *Cache
	// CacheBytes bounds the memory for cached values, if Cache is nil. Default: 16 MiB, or less under a low memory limit.
	CacheBytes int
	// MaxBatchRequests and MaxBatchBytes limit a batch. A batch may exceed MaxBatchBytes by one request. Defaults 1,024 and 4 MiB.
	MaxBatchRequests int
	MaxBatchBytes    int
	// MaxWaiting limits the queue of the commit loop. Store.Do blocks while the queue is full. Default 4,096.
	MaxWaiting int
	// Timeout is how long the oldest batch may take. After that time, all unanswered requests fail
	// with ErrTimeout. Default 7 s.
	Timeout time.Duration
	// Observers are told of the store's changes, in this order. Optional.
	Observers []Observer
	// Corrupt reports whether the alarms in an index forbid this server to change data. Default: any CORRUPT alarm does.
	Corrupt func(*mvcc.Index) bool
	// BeforeRevision is called by Do before each request that may change a key. It may block, and may itself call Do for other requests.
	// Its error refuses the request. Optional.
	BeforeRevision func(context.Context) error
	// Retain is how long a superseded entry stays in the log, even if a compaction has freed the entry. See retain.go. Default: 0.
	Retain time.Duration
	// CertificateInPuts makes puts record the name from WithCertificate, as deletes always do. Keelson versions without authentication
	// refuse such a log.
	CertificateInPuts bool
	// Backup returns a log position. Entries that were superseded above it stay in the log, so that a backup can still read them. If firm
	// is set, they stay even while Pressed returns true. Backup must not block. Optional.
	Backup func() (position int64, firm bool)
	// Pressed reports whether the log is so large that retained entries must be deleted early. The callback needed() returns
	// the total number of entries that are in the index or retained, and their size in bytes, as in Kept.Bytes. That callback
	// is slow, and must not be used after Pressed returns. Optional.
	Pressed func(ctx context.Context, needed func() (entries, bytes int64)) bool
	// Peers are the other servers on a shared log. If Peers is nil, this server scrubs (deletes superseded entries) without waiting for
	// other servers.
	Peers Peers
	// NoCompactionHashes keeps compactions from reading every value for a hash. HashKV then computes its hashes on request.
	NoCompactionHashes bool
	// Lineage keeps the record by which copies of the store are compared. It adds a few entries to the log. See mvcc.Index.Lineage.
	Lineage bool
	// PendingLineage is what a restore of several members has left beside the log. Optional.
	PendingLineage lineage.Pending
	// Relaxed lets some writes be answered before they are durable, from Store.Relax to Store.End. See RELAXED.md. Optional.
	Relaxed *Relaxed
	// Now is the clock for batch times. Default time.Now.
	Now func() time.Time
	// Machine can shrink the cache, the buffers and the steps of the work. Only tests set it.
	Machine machine.Machine
	// Lost gets the raised alarms before new entries of other servers are served. An error says that another server has found the log
	// to have lost entries, and must wrap drivers.ErrDiverged. The store then diverges too. Lost must not block. Optional.
	Lost func([]mvcc.Alarm) error

	// bufferBytes limits the batches that are ahead of the disk.
	bufferBytes int
	// loadAtOnce is the minimum number of entries that Store.load reads before it drops superseded entries from the index.
	loadAtOnce int
	// maxQueueBytes limits the memory of the scrub queue.
	maxQueueBytes int
	// A compaction skips hashing if the log's keys and values exceed maxHashedBytes. This keeps compactions fast on a slow disk.
	maxHashedBytes int64
}

// EnsureDefaults sets the unset options to their defaults.
func (o *Options) EnsureDefaults() {
	o.MinLeaseTTL = cmp.Or(o.MinLeaseTTL, 2)
	o.CacheBytes = cmp.Or(o.CacheBytes, o.Machine.Size(machine.ScaledToMemory(16<<20)))
	o.MaxBatchRequests = cmp.Or(o.MaxBatchRequests, 1024)
	o.MaxBatchBytes = cmp.Or(o.MaxBatchBytes, o.Machine.Size(4<<20))
	o.MaxWaiting = cmp.Or(o.MaxWaiting, 4096)
	o.Timeout = cmp.Or(o.Timeout, 7*time.Second)
	o.bufferBytes = cmp.Or(o.bufferBytes, o.Machine.Size(defaultBufferBytes))
	// A simulated store has only hundreds of entries. So the next two shrink twice, or it would never reach them.
	o.loadAtOnce = cmp.Or(o.loadAtOnce, o.Machine.Size(o.Machine.Size(1<<18)))
	o.maxQueueBytes = cmp.Or(o.maxQueueBytes, o.Machine.Size(o.Machine.Size(defaultQueueBytes)))
	o.maxHashedBytes = cmp.Or(o.maxHashedBytes, 256<<20)
	o.Logger = cmp.Or(o.Logger, slog.Default())
	if o.Server == nil {
		o.Server = func() uint64 { return 0 }
	}
	if o.Term == nil {
		o.Term = func() uint64 { return 0 }
	}
	if o.Now == nil {
		o.Now = time.Now
	}
}

// Peers describes the servers that share the store's log.
type Peers interface {
	// Keeper reports whether this server is the one that scrubs (deletes superseded entries from the shared log).
	Keeper() bool
	// Reached waits until every live server has applied the log up to a position. Entries superseded up to there can then be scrubbed.
	Reached(ctx context.Context, position int64) error
}

// An Observer is told what happens in a store (see Options.Observers).
//
//   - Each update goes to every observer, in the order of Options.Observers. An observer returns before the next one is called.
//   - Each move of the index to a later end of the log is reported once and in order, as Committed or as Reloaded. Readers already
//     see the new index, but this server has not answered the commit's requests yet. Open reports nothing.
//   - The commit loop makes the calls, so an observer must not block or wait for the store. The exception is Diverged: Prune may
//     report it too, at the same time as another update.
//   - Later versions may add kinds and fields. An observer must ignore the kinds that it does not know.
//
// A batch of this server is reported as Appended, Committed and Applied, in that order. A batch without entries is only Applied.
// Appended is left out if the store had to search the log to learn that the append succeeded.
type Observer func(Update)

// UpdateKind says what an Update reports.
type UpdateKind int

// The kinds of updates. The last three are meant for metrics.
const (
	// Committed: the index has applied one or more batches, of this server or of others.
	Committed UpdateKind = iota + 1
	// Reloaded: the store has loaded the log again, because entries were scrubbed or damaged before this server read them. The commits between the
	// old index and the new one are not reported. Anything may have changed, so AuthAt, Members, Alarms, Standby and Compacted are all set.
	Reloaded
	// Diverged: the log has lost or replaced entries that this server has served. It is reported once.
	Diverged
	// Appended: this server has appended a batch. Took is the duration of the append.
	Appended
	// Applied: the requests of a batch have their final results. Took covers evaluating and publishing, but not the append.
	Applied
	// Pruned: Prune has finished one step on the index. Took is how long the step blocked commits.
	Pruned
)

// Update describes one thing that happened in a store. A field is zero unless its comment names the update's kind. An observer must
// not modify what the fields refer to.
type Update struct {
	Kind UpdateKind

	// Index is the new index (Committed, Reloaded).
	Index *mvcc.Index
	// Events are the changes of keys, in revision order (Committed).
	Events []*mvcc.Event
	// Leases are the IDs of the leases that were granted, checkpointed or revoked (Committed).
	Leases []int64
	// AuthAt is the revision of the first change of users, roles or authentication, or 0 (Committed, Reloaded). Such a change may take
	// away a watcher's right to see later events, so handle it before Events.
	AuthAt int64
	// Watchable is set if the commit concerns watchers: it has Events or AuthAt, or it raised the revision (Committed).
	Watchable bool
	// Members is set if the cluster's members changed, and Alarms if an alarm was raised or disarmed (Committed, Reloaded).
	Members, Alarms bool
	// Standby is set if the store's mvcc.Standby record changed (Committed, Reloaded).
	Standby bool
	// Compacted is set if the compact revision moved, so that Prune has work (Committed, Reloaded).
	Compacted bool

	// Err is the error that all later requests get. It wraps ErrStorage (Diverged).
	Err error

	// Requests are the requests of the batch (Appended, Applied), and Results are their results (Applied). An observer must not keep them.
	Requests []any
	Results  []mvcc.Result
	// Entries is the number of entries in the batch (Appended).
	Entries int
	// InFlight is the number of earlier batches that were unanswered when this one was sent (Appended).
	InFlight int
	// Took is a duration that the kind defines (Appended, Applied, Pruned).
	Took time.Duration
}

// notify passes u to the observers. It passes a copy, because a pointer would move each update to the heap.
func (s *Store) notify(u Update) {
	for _, observe := range s.opts.Observers {
		observe(u)
	}
}

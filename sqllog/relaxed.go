package sqllog

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/sync/semaphore"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// This file begins and ends the mode of RELAXED.md, and keeps the batches that are ahead of the disk. See strictness.go for the
// writes that must wait.

// Relaxed configures a store that answers Kubernetes' heartbeats and events before they are durable.
type Relaxed struct {
	// Interval is the longest time for which a write stays in memory before its sync begins. Required.
	Interval time.Duration
	// Prefixes has more keys whose writes are relaxed.
	Prefixes []string
}

// ReservedRevisions is how far Begin raises the revision after a crash, so that it passes every revision that the crash may have lost.
// Stores rely on it, so it must never become smaller.
const ReservedRevisions = 1_000_000

// Begin prepares a running store for its clients. After a crash with Options.Relaxed it raises the revision, even without that option.
// It may be repeated after an error.
func (s *Store) Begin(ctx context.Context) error {
	log, ok := s.log.(drivers.Relaxer)
	if !ok {
		return nil
	}
	if s.crashed {
		if err := s.skipReserved(WithCaller(ctx, mvcc.ServerItself)); err != nil {
			return fmt.Errorf("raise the revision after a crash: %w", err)
		}
		s.crashed = false
	}
	if s.buffer == nil && log.Reserved() {
		return log.Release(ctx)
	}
	return nil
}

// Relax lets Options.Relaxed take effect. All writes are strict until it has succeeded. Call it after Begin, and again after an error.
func (s *Store) Relax(ctx context.Context) error {
	if s.buffer == nil || s.crashed {
		return errors.New("sqllog: Relax needs Options.Relaxed, and a call of Begin")
	}
	// The mark must be durable before the first batch is ahead. Otherwise the next start would not know that it has to raise the revision.
	if err := s.buffer.log.Reserve(ctx); err != nil {
		return fmt.Errorf("reserve revisions: %w", err)
	}
	s.buffer.open.Store(true)
	return nil
}

// leasesAtOnce limits the entries of one batch of skipReserved.
const leasesAtOnce = 1000

// skipReserved repairs what a crash may have lost. It raises the revision above all that clients may have seen. It also gives each lease
// its whole TTL, because a renewal may be among the lost writes.
func (s *Store) skipReserved(ctx context.Context) error {
	ix := s.Index()
	if err := s.raiseOnce(ctx); err != nil {
		return err
	}
	var whole []mvcc.Remaining
	for l := range ix.Leases() {
		whole = append(whole, mvcc.Remaining{ID: l.ID})
	}
	for some := range slices.Chunk(whole, leasesAtOnce) {
		if _, err := s.Do(ctx, &mvcc.Checkpoint{Leases: some, Term: s.opts.Term()}, 0); err != nil {
			return err
		}
	}
	s.opts.Logger.Info("the last run did not stop cleanly, and may have lost relaxed writes; the revision is raised and compacted, so that all clients list again",
		"from", s.raiseTo-ReservedRevisions, "revision", s.Index().Rev)
	return nil
}

// raiseOnce raises the revision. An attempt that has timed out may still take effect, so the next one waits behind it.
func (s *Store) raiseOnce(ctx context.Context) (err error) {
	if s.raiseTo == 0 {
		s.raiseTo = s.Index().Rev + ReservedRevisions
	} else {
		_, err = s.Do(ctx, &mvcc.Barrier{}, 0)
	}
	if err == nil && s.Index().Rev < s.raiseTo {
		_, err = s.Do(ctx, &mvcc.Bump{By: ReservedRevisions}, 0)
	}
	return err
}

// End makes all writes durable, and later ones strict. Without it the next start counts as one after a crash. The store must still run.
func (s *Store) End(ctx context.Context) error {
	if s.buffer == nil || s.crashed {
		return nil
	}
	s.buffer.open.Store(false)
	err := s.syncLoop(ctx) // a batch may be on its way into the buffer
	if err == nil {
		err = s.buffer.sync(ctx)
	}
	if err != nil && s.Durability().Bytes > 0 { // acknowledged writes are still only in memory
		return fmt.Errorf("%w: %w", drivers.ErrUnsynced, err)
	}
	if err == nil {
		err = s.buffer.log.Release(ctx)
	}
	if err != nil {
		s.opts.Logger.Warn("all writes are on the disk, but the next start may raise the revision as after a crash", "error", err)
	}
	return nil
}

// Durability says how far a store is ahead of its disk.
type Durability struct {
	// Index is the newest index that survives a crash.
	Index *mvcc.Index
	// Until is the Batch.Time of the first batch after Index. The other fields are zero if there is none.
	Until time.Time
	// Age is the time since that batch, and Bytes estimates the memory of all that are ahead.
	Age   time.Duration
	Bytes int
	// Syncing is how long the present sync has taken so far.
	Syncing time.Duration
}

// Durability does not block. Without Options.Relaxed, the result has the current index.
func (s *Store) Durability() Durability {
	if s.buffer == nil {
		return Durability{Index: s.Index()}
	}
	return s.buffer.durability()
}

// awaitDurable syncs the log up to an index, within Options.Timeout.
func (s *Store) awaitDurable(ctx context.Context, ix *mvcc.Index) error {
	if s.buffer == nil {
		return nil
	}
	done := make(chan error, 1)
	s.buffer.whenDurable(ix.End.Position, func(err error) { done <- err })
	select {
	case err := <-done:
		return err
	case <-time.After(s.opts.Timeout):
		return ErrTimeout
	case <-ctx.Done():
		return ctx.Err()
	}
}

// diskHold keeps the entries whose successors a crash could lose. Otherwise a key could lose its old version to a scrub, and its new
// version to the crash.
func diskHold(s *Store) hold {
	return hold{name: "disk", limit: func() int64 { return s.Durability().Index.End.Position }, firm: func() bool { return true }}
}

// doRelaxed is Do with Options.Relaxed. The loop does not notice a slow disk then, so each request needs a timer of its own.
func (s *Store) doRelaxed(ctx context.Context, request any, size int) (any, error) {
	bounded, cancel := context.WithTimeout(ctx, s.opts.Timeout)
	defer cancel()
	var resp any
	share, err := s.buffer.takeShare(bounded, request, size)
	if err == nil {
		resp, err = s.do(ctx, submission{request: request, size: size, share: share}, bounded.Done())
	}
	if errors.Is(err, ErrTimeout) && ctx.Err() != nil {
		return nil, ctx.Err()
	}
	return resp, err
}

// answerRelaxed answers the calls of a committed batch, each as soon as the disk has what it must have.
func (s *Store) answerRelaxed(batch []*call, b *mvcc.Builder) {
	buffer := s.buffer
	entries, events := b.Entries(), b.Events()
	buffer.rules.forgetDurable(buffer.durability().Index.End.Position)
	for _, c := range batch {
		own := entries[:c.result.Entries]
		n := 0
		for n < len(events) && len(own) > 0 && events[n].Position <= own[len(own)-1].Position {
			n++
		}
		needed := buffer.rules.judge(s.Index(), c.request, change{own, events[:n]})
		entries, events = entries[len(own):], events[n:]
		buffer.whenDurable(needed, func(err error) {
			if err != nil {
				c.result = mvcc.Result{Err: fmt.Errorf("%w: %w", drivers.ErrUncertain, err)}
			}
			s.answer(c)
		})
	}
}

const (
	// defaultBufferBytes and bufferRevisions limit what may be ahead of the disk. The first bounds the memory. The second keeps every
	// revision that a client has seen below the raise after a crash, so that no revision is given out twice.
	defaultBufferBytes = 64 << 20
	bufferRevisions    = ReservedRevisions / 2
	// Strict writes may fill 1/strictPart of the buffer. A sync begins early when 1/earlyPart of it is full.
	strictPart, earlyPart = 4, 16
	// aheadOverhead estimates the memory of an entry that is ahead, without its meta and value.
	aheadOverhead = 512
	// syncAgain is the pause after a failed sync.
	syncAgain = 500 * time.Millisecond
)

// buffer keeps track of the batches that are ahead of the disk. Its method run is the syncer.
type buffer struct {
	store  *Store
	log    drivers.Relaxer
	open   atomic.Bool
	rules  *strictness
	shares *semaphore.Weighted // the bytes of the unanswered writes to strict keys
	wake   chan struct{}       // wakes the syncer; capacity 1

	mu      sync.Mutex
	durable *mvcc.Index
	ahead   []aheadBatch // in the order of the log
	bytes   int          // their sum
	waiters []durableWaiter
	syncing time.Time // when the present sync began, or zero
	failed  bool      // the last sync has failed
}

type aheadBatch struct {
	end      int64
	bytes    int
	at, wall time.Time
}

type durableWaiter struct {
	position int64
	done     func(error)
}

func newBuffer(s *Store) (*buffer, error) {
	log, ok := s.log.(drivers.Relaxer)
	if !ok || s.opts.Relaxed.Interval <= 0 {
		return nil, errors.New("sqllog: relaxed writes need an interval, and a log that is a drivers.Relaxer")
	}
	return &buffer{
		store: s, log: log, rules: newStrictness(s.opts.Relaxed.Prefixes), durable: s.Index(),
		shares: semaphore.NewWeighted(int64(s.opts.bufferBytes / strictPart)), wake: make(chan struct{}, 1),
	}, nil
}

// takeShare waits until a write to strict keys has room. The result must be passed to returnShare.
func (b *buffer) takeShare(ctx context.Context, request any, size int) (int64, error) {
	ix, strict := b.store.Index(), false
	for _, w := range appendWrites(nil, request) {
		strict = strict || b.rules.isStrict(ix, w)
		if w.keepsValue {
			if v := ix.Get(w.key, ix.Rev); v != nil {
				size = min(size+int(v.Size), b.store.opts.bufferBytes)
			}
		}
	}
	if !strict {
		return 0, nil
	}
	share := int64(min(size+aheadOverhead, b.store.opts.bufferBytes/strictPart))
	if b.shares.Acquire(ctx, share) != nil {
		return 0, ErrTimeout
	}
	return share, nil
}

// returnShare does nothing for a share of 0. The buffer may then be nil.
func (b *buffer) returnShare(share int64) {
	if share > 0 {
		b.shares.Release(share)
	}
}

// append appends a batch that leads to the given revision. The batch is ahead of the disk if it fits, and durable otherwise.
func (b *buffer) append(ctx context.Context, after drivers.End, batch *drivers.Batch, rev int64) error {
	a := aheadBatch{end: after.Position + int64(len(batch.Entries)), at: time.Now(), wall: batch.Time}
	for i := range batch.Entries {
		a.bytes += len(batch.Entries[i].Meta) + len(batch.Entries[i].Value) + aheadOverhead
	}
	d := b.durability()
	hasRoom := d.Bytes+a.bytes <= b.store.opts.bufferBytes
	isReserved := rev <= d.Index.Rev+bufferRevisions // otherwise a start after a crash could give out this revision again
	if !b.open.Load() || !hasRoom || !isReserved {
		return b.store.log.Append(ctx, after, batch)
	}
	if err := b.log.AppendAhead(ctx, after, batch); err != nil {
		return err
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	b.ahead = append(b.ahead, a)
	b.bytes += a.bytes
	return nil
}

// published is called by the commit loop with each new index.
func (b *buffer) published(ix *mvcc.Index) {
	b.mu.Lock()
	defer b.mu.Unlock()
	switch n := len(b.ahead); {
	case n == 0 || b.ahead[n-1].end < ix.End.Position: // the batch was appended as in strict mode
		b.reached(ix)
	case n == 1 || b.crowded(): // the syncer must start its timer, or sync early
		b.signal()
	}
}

func (b *buffer) crowded() bool { return b.bytes >= b.store.opts.bufferBytes/earlyPart }

func (b *buffer) signal() {
	select {
	case b.wake <- struct{}{}:
	default:
	}
}

// reached records that an index is durable. The caller holds b.mu.
func (b *buffer) reached(ix *mvcc.Index) {
	end := ix.End.Position
	if end < b.durable.End.Position {
		return
	}
	b.durable = ix
	for len(b.ahead) > 0 && b.ahead[0].end <= end {
		b.bytes -= b.ahead[0].bytes
		b.ahead = b.ahead[1:]
	}
	b.waiters = slices.DeleteFunc(b.waiters, func(waiter durableWaiter) bool {
		if waiter.position <= end {
			waiter.done(nil)
		}
		return waiter.position <= end
	})
}

// whenDurable calls done once: when a published position is durable, or when its sync has failed. done must not block.
func (b *buffer) whenDurable(position int64, done func(error)) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if position <= b.durable.End.Position {
		done(nil)
		return
	}
	b.waiters = append(b.waiters, durableWaiter{position, done})
	b.signal()
}

func (b *buffer) durability() Durability {
	b.mu.Lock()
	defer b.mu.Unlock()
	d := Durability{Index: b.durable, Bytes: b.bytes}
	if len(b.ahead) > 0 {
		d.Until, d.Age = b.ahead[0].wall, time.Since(b.ahead[0].at)
	}
	if !b.syncing.IsZero() {
		d.Syncing = time.Since(b.syncing)
	}
	return d
}

// run syncs whenever that is due, until ctx ends.
func (b *buffer) run(ctx context.Context) {
	for ctx.Err() == nil {
		var timer <-chan time.Time
		switch left, needed := b.nextSync(); {
		case !needed:
		case left > 0:
			timer = time.After(left)
		default:
			if err := b.sync(ctx); err != nil { // the log reports its failure
				wait.Sleep(ctx, syncAgain)
			}
			continue
		}
		select {
		case <-timer:
		case <-b.wake:
		case <-ctx.Done():
		}
	}
}

// nextSync returns the time until the next sync. It reports whether a published batch needs one.
func (b *buffer) nextSync() (time.Duration, bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	hasPublished := len(b.ahead) > 0 && b.ahead[0].end <= b.store.Index().End.Position
	switch {
	case !hasPublished:
		return 0, false
	case len(b.waiters) > 0 || b.failed || b.crowded():
		return 0, true
	}
	return b.store.opts.Relaxed.Interval - time.Since(b.ahead[0].at), true
}

// sync makes the current index durable.
func (b *buffer) sync(ctx context.Context) error {
	b.mu.Lock()
	b.syncing = time.Now()
	b.mu.Unlock()
	// Take the index before the sync. A later one could have batches that the sync does not cover.
	ix := b.store.Index()
	err := b.log.Sync(ctx)
	b.mu.Lock()
	defer b.mu.Unlock()
	b.syncing = time.Time{}
	b.failed = err != nil
	if err == nil {
		b.reached(ix)
		return nil
	}
	for _, waiter := range b.waiters {
		waiter.done(err)
	}
	b.waiters = nil
	return err
}

// kube-apiserver reuses one lease for a minute of events, and does not replace it when it is gone. A crash that loses the relaxed grant
// would make all events fail for that time. So the put of an event grants such a lease again.

// Only the client remembers a lost lease. So the IDs that a relaxed store chooses carry the TTL:
//
//	| version: 4 bits | TTL in seconds: 20 bits | random: 40 bits |
const (
	leaseIDVersion      = 1
	ttlBits, randomBits = 20, 40
	maxTTLInID          = 1<<ttlBits - 1 // twelve days
)

// regrantFor is how long after a start lost leases come back. kube-apiserver reuses a lease for one minute by default.
const regrantFor = 10 * time.Minute

// newLeaseID returns an ID that is not in use.
func (s *Store) newLeaseID(ttl int64) int64 {
	for {
		id := rand.Int64()
		if s.buffer != nil {
			id = (leaseIDVersion<<ttlBits|min(max(ttl, 0), maxTTLInID))<<randomBits | rand.Int64N(1<<randomBits)
		}
		if id != 0 && s.Index().Lease(id) == nil {
			return id
		}
	}
}

// ttlInID returns 0 for an ID of another form.
func ttlInID(id int64) int64 {
	if id>>(ttlBits+randomBits) != leaseIDVersion {
		return 0
	}
	return id >> randomBits & maxTTLInID
}

// lostLeases tells the leases that an earlier run may have lost from those that have ended in this run.
type lostLeases struct {
	start time.Time
	ended sync.Map // the keys are IDs
}

// noteEnded must be called before the index is published.
func (l *lostLeases) noteEnded(ix *mvcc.Index, changed []int64) {
	for _, id := range changed {
		if time.Since(l.start) >= regrantFor {
			l.ended.Clear()
			return
		}
		if ix.Lease(id) == nil {
			l.ended.Store(id, nil)
		}
	}
}

func (l *lostLeases) mayInclude(id int64) bool {
	_, ended := l.ended.Load(id)
	return !ended && time.Since(l.start) < min(regrantFor, time.Duration(ttlInID(id))*time.Second)
}

// regrant grants the lease of a request that puts one event. It returns mvcc.ErrLeaseNotFound for any other request, and for a lease
// that cannot have been lost.
func (s *Store) regrant(ctx context.Context, request any) error {
	writes := appendWrites(nil, request)
	if len(writes) != 1 || resourceClass(s.Index(), writes[0].key) != relaxedKey || !s.lostLeases.mayInclude(writes[0].lease) {
		return mvcc.ErrLeaseNotFound
	}
	id := writes[0].lease
	if _, err := s.submit(ctx, &pb.LeaseGrantRequest{ID: id, TTL: ttlInID(id)}, 0); !errors.Is(err, mvcc.ErrLeaseExists) {
		return err
	}
	return nil // another event was first
}

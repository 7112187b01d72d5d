package sqllog

import (
	"context"
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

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

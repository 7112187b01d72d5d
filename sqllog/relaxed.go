package sqllog

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// This file begins and ends the mode of RELAXED.md. See buffer.go for the batches that are ahead of the disk, and strictness.go for the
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

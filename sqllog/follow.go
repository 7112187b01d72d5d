package sqllog

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/contain"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// doubt describes an append whose outcome is unknown. doubt.after is the end of the log before the append. If the next batch in the
// log has the ID doubt.id, the append succeeded, and doubt.landed is set. The append failed if the next batch has another ID, or if
// ReadIndex still reports the old end.
type doubt struct {
	after  drivers.End
	id     drivers.BatchID
	landed bool
	// unknowable is set if the log was scrubbed past the batch's position, so the outcome can no longer be found out.
	unknowable bool
	cause      error // wraps drivers.ErrUncertain
}

// noteDoubt makes the next catchUp look for the batch of d. The cause may be nil.
func (s *Store) noteDoubt(d *decision, cause error) {
	d.doubt = &doubt{after: d.base.End, id: d.batch.ID, cause: cmp.Or(cause, drivers.ErrUncertain)}
	s.doubts = append(s.doubts, d.doubt)
}

// outcome takes the result of that catchUp, and reports whether the batch is in the log. After an error the outcome is still unknown.
func (d *doubt) outcome(unread error) (landed bool, err error) {
	if unread == nil && d.unknowable {
		unread = drivers.ErrScrubbed
	}
	if unread != nil {
		return false, fmt.Errorf("%w; %w", d.cause, unread)
	}
	return d.landed, nil
}

// loadToServe builds the index that the store will serve. If a hold sets a limit, all superseded entries are left out of that index.
// After a reload some of them are already in the scrub queue. If they stayed in the index, Prune would queue them a second time.
func (s *Store) loadToServe(ctx context.Context, freed func([]mvcc.Freed)) (*mvcc.Index, error) {
	if s.scrubber.holds.limited() {
		return s.loadFreed(ctx, freed)
	}
	return s.load(ctx, freed)
}

// loadFreed is like load, but leaves no superseded entries in the index.
func (s *Store) loadFreed(ctx context.Context, freed func([]mvcc.Freed)) (*mvcc.Index, error) {
	ix, err := s.load(ctx, freed)
	if err != nil {
		return nil, err
	}
	b := ix.Edit(false)
	freed(b.TakeSuperseded(ix.End.Position))
	return b.Index(ix.End), nil
}

// usualMeta is the size from which an entry counts as several in a load. Each change has a copy of its key until it is digested.
const usualMeta = 128

// load builds an index from the whole log. The superseded entries may not all fit in memory, so they are periodically removed from
// the index and passed to the callback. The most recently superseded entries stay in the index.
func (s *Store) load(ctx context.Context, freed func([]mvcc.Freed)) (*mvcc.Index, error) {
	start := time.Now()
	loader := mvcc.NewLoader()
	var digesting errgroup.Group
	loaded, enough, keys := 0, s.opts.loadAtOnce, 0
	bounds, err := s.scanAhead(ctx, false, func(entries []drivers.Entry) error {
		if err := loader.Load(entries); err != nil {
			return err
		}
		for i := range entries {
			loaded += 1 + len(entries[i].Meta)/usualMeta
		}
		if loaded < enough {
			return nil
		}
		loaded = 0
		if err := digesting.Wait(); err != nil {
			return err
		}
		enough = max(s.opts.loadAtOnce, keys) // a digest walks all keys
		digest := loader.Digest()
		digesting.Go(contain.Task(ctx, func() error {
			superseded, all := digest()
			freed(superseded)
			keys = all
			return nil
		}))
		return nil
	})
	if err = cmp.Or(err, digesting.Wait()); err != nil {
		return nil, err
	}
	ix := loader.Finish(bounds.End).WithPending(s.opts.PendingLineage)
	s.opts.Logger.Info("loaded the log", "keys", ix.Keys(), "revision", ix.Rev,
		"compact_revision", ix.Compact, "position", ix.End.Position, "took", time.Since(start))
	return ix, nil
}

// scanAhead is like scanAll, but reads the next entries while fn runs.
func (s *Store) scanAhead(ctx context.Context, values bool, fn func([]drivers.Entry) error) (drivers.Bounds, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	parts := make(chan []drivers.Entry, 4)
	var bounds drivers.Bounds
	var scanned, failed error
	go func() {
		defer close(parts)
		scanned = contain.Call(ctx, func() (err error) {
			bounds, err = s.scanAll(ctx, values, func(entries []drivers.Entry) error {
				select {
				case parts <- slices.Clone(entries):
					return nil
				case <-ctx.Done():
					return ctx.Err()
				}
			})
			return err
		})
	}()
	for entries := range parts {
		if failed != nil {
			continue // wait for the scan, which may hold a lock
		}
		if failed = fn(entries); failed != nil {
			cancel()
		}
	}
	return bounds, cmp.Or(failed, scanned)
}

// scanAll calls fn with a consistent view of the whole log. It uses Load if other servers may delete entries during the scan.
// An entry with a damaged value has Entry.Damaged set, if the log can read past it.
func (s *Store) scanAll(ctx context.Context, values bool, fn func([]drivers.Entry) error) (drivers.Bounds, error) {
	if l, ok := s.followed.(drivers.DamageLoader); ok && values {
		return l.LoadDamaged(ctx, fn)
	}
	if s.followed != nil {
		return s.followed.Load(ctx, values, fn)
	}
	bounds, err := s.log.ReadIndex(ctx)
	if err != nil || bounds.End.Position == 0 {
		return bounds, err
	}
	return bounds, s.log.Scan(ctx, drivers.ScanOptions{UpTo: bounds.End.Position, Values: values, Damaged: values}, fn)
}

// Follow applies the entries that other servers append, until ctx ends. It returns at once if only this server can append.
func (s *Store) Follow(ctx context.Context) error {
	for s.followed != nil && ctx.Err() == nil {
		end := s.index.Load().End
		err := s.followed.Moved(ctx, end)
		if err == nil && !s.movesAnyway(ctx, end) {
			err = s.applyKnown(ctx)
		}
		if err != nil && ctx.Err() == nil {
			// The error may be temporary, so wait and retry. Do not log it: readFailed or writeFailed logs storage errors.
			select {
			case <-time.After(followAgain):
			case <-s.stopped:
				return nil
			case <-ctx.Done():
			}
		}
	}
	return nil
}

// applyKnown brings the index to the end of the log. A replica uses the end of its local copy, and does not ask other members.
func (s *Store) applyKnown(ctx context.Context) error {
	if s.replica != nil {
		return s.edit(ctx, edit{upTo: s.replica.Known().End.Position})
	}
	_, err := s.Linearizable(ctx)
	return err
}

// followAgain is how long Follow waits after an error.
const followAgain = time.Second

// catchUp asks the log for its end, and applies the entries up to there.
func (s *Store) catchUp(ctx context.Context) error {
	number := s.catchUps.Add(1)
	bounds, err := s.log.ReadIndex(ctx)
	if err == nil {
		err = s.applyToEnd(ctx, bounds.End)
	}
	if err == nil {
		s.caughtUp = max(s.caughtUp, number)
	}
	return err
}

// applyToEnd brings the index to the given end of the log. The caller must have read that end after this server's last append. If the
// index is nevertheless past that end, the log has lost entries, and applyToEnd marks the store as diverged.
func (s *Store) applyToEnd(ctx context.Context, end drivers.End) error {
	seen := s.index.Load().End
	if behind(end, seen) {
		return s.markDiverged(fmt.Errorf("the log ends at %d, but this server has seen %d: %w", end.Position, seen.Position, drivers.ErrDiverged))
	}
	if err := s.applyUpTo(ctx, end.Position); err != nil {
		return err
	}
	if len(s.doubts) > 0 {
		s.doubts = nil
		s.failure.Store(nil)
	}
	return nil
}

// seenPatience is how long the commit loop waits for a position before it asks for the end of the log again.
const seenPatience = 2 * time.Second

// errUnconfirmed means that a position was seen in the log, but a later ReadIndex has not shown it.
var errUnconfirmed = errors.New("the log may have lost the position")

// whileLogHas returns a context that ends with the cause errUnconfirmed. A failover can take a position from a shared log, and the
// wait for it would block the only goroutine that can append. A read that is only slow goes on.
func (s *Store) whileLogHas(ctx context.Context, position int64) (_ context.Context, stop func()) {
	if s.shared == nil {
		return ctx, func() {}
	}
	ctx, cancel := context.WithCancelCause(ctx)
	checks := time.AfterFunc(seenPatience, func() {
		defer cancel(errUnconfirmed)
		defer contain.Catch(ctx)
		for ctx.Err() == nil {
			if bounds, err := s.log.ReadIndex(ctx); err != nil || bounds.End.Position < position {
				return
			}
			wait.Sleep(ctx, seenPatience)
		}
	})
	return ctx, func() {
		checks.Stop()
		cancel(nil)
	}
}

// applyUpTo applies the log to the index, at least up to a position. If the log has lost that position, applyUpTo goes to its new end.
func (s *Store) applyUpTo(ctx context.Context, position int64) error {
	ix := s.index.Load()
	if position <= ix.End.Position {
		return nil
	}
	// Unlike log.Scan, log.Follow checks that the new entries continue the history in the index.
	b, end := ix.Edit(true), ix.End
	var landed []*doubt
	following, stop := s.whileLogHas(ctx, position)
	err := s.log.Follow(following, ix.End, func(batch *drivers.Batch) error {
		if err := b.Load(batch.Entries); err != nil {
			return err
		}
		for _, d := range s.doubts {
			if d.after == end && d.id == batch.ID {
				landed = append(landed, d)
			}
		}
		end = drivers.End{Position: end.Position + int64(len(batch.Entries)), Batch: batch.ID}
		if end.Position >= position {
			return errEnough
		}
		return nil
	})
	stop()
	_, damaged := errors.AsType[*drivers.DamagedValues](err)
	switch {
	case errors.Is(err, errEnough):
		if err := s.checkLost(b.Alarms()); err != nil {
			return err
		}
		s.publish(b, end)
		for _, d := range landed { // not earlier, because a failover could lose an unpublished batch unnoticed
			d.landed = true
		}
		return nil
	case errors.Is(err, drivers.ErrScrubbed) && s.followed != nil:
		s.opts.Logger.Warn("this server has fallen behind the scrub mark; reloading the log", "error", err)
		return s.reload(ctx)
	case damaged:
		// A load needs no values. So the damage does not keep this server from following the others.
		s.opts.Logger.Warn("a new entry has a damaged value; reloading the log", "error", err)
		if err := s.reload(ctx); err != nil {
			return err
		}
		_ = s.readDamaged(err, nil) // only to list the value, whose key the index knows now
		return nil
	case errors.Is(err, drivers.ErrDiverged) && s.shared != nil && end != ix.End:
		// This server has not served the lost batches. The next attempt begins at the index, and so finds out whether that is lost too.
		s.opts.Logger.Warn("the database has lost entries while this server was reading them; reading again", "read_up_to", end.Position)
		return s.catchUp(ctx)
	case errors.Is(err, drivers.ErrDiverged):
		return s.markDiverged(err)
	case errors.Is(context.Cause(following), errUnconfirmed):
		return s.catchUp(ctx)
	}
	return err
}

// reload replaces the index by loading the log again. This is needed if entries were scrubbed (deleted) before this server read them,
// or if their values are damaged.
func (s *Store) reload(ctx context.Context) error {
	old := s.index.Load()
	dropped := false
	ix, err := s.loadToServe(ctx, func(freed []mvcc.Freed) { dropped = dropped || len(freed) > 0 })
	if err != nil {
		return err
	}
	if err := s.checkContinues(old, ix); err != nil {
		return err
	}
	if dropped {
		// This must happen before Prune can see the new index. Otherwise Prune could scrub a tombstone, and leave the dropped versions of its key.
		s.scrubber.dropped.Add(1)
	}
	for _, d := range s.doubts {
		d.unknowable = true
	}
	s.hashes.dropDue()
	s.setIndex(ix)
	s.arrivals.arrived(ix.End.Position)
	s.notify(Update{Kind: Reloaded, Index: ix, AuthAt: old.Rev, Members: true, Alarms: true, Standby: true, Compacted: true})
	return nil
}

// checkContinues marks the store as diverged if the newly loaded index (ix) lacks anything of the index served before the load (old).
func (s *Store) checkContinues(old, ix *mvcc.Index) error {
	if ix.Rev < old.Rev || ix.Compact < old.Compact || behind(ix.End, old.End) {
		return s.markDiverged(fmt.Errorf("the log ends at %d with revision %d, but this server has seen %d and %d: %w", ix.End.Position, ix.Rev, old.End.Position, old.Rev, drivers.ErrDiverged))
	}
	if now, served := ix.Lineage(), old.Lineage(); now.Judge(served.Point()).Lost() {
		return s.markDiverged(fmt.Errorf("the log lacks %s, which this server has served: %w", now.LossTo(served), drivers.ErrDiverged))
	}
	return s.checkLost(ix.Alarms())
}

// checkLost marks the store as diverged if another server has found that the log has lost entries.
func (s *Store) checkLost(alarms []mvcc.Alarm) error {
	if s.opts.Lost == nil {
		return nil
	}
	if err := s.opts.Lost(alarms); err != nil {
		return s.markDiverged(err)
	}
	return nil
}

// markDiverged makes the store refuse all further requests, and returns the error that they get.
func (s *Store) markDiverged(err error) error {
	err = fmt.Errorf("%w: %w: the database has lost acknowledged writes, as after a failover to a standby that lacked the last commits of its primary; "+
		"this server refuses requests until an operator has decided", ErrStorage, err)
	if s.diverged.CompareAndSwap(nil, &err) {
		s.opts.Logger.Error("the log has lost or replaced entries that this server has served", "error", err)
		s.notify(Update{Kind: Diverged, Err: err})
	}
	return *s.diverged.Load()
}

// arrivals holds the callers of Await that still wait for their log position.
type arrivals struct {
	mu      sync.Mutex
	waiters []arrival
}

type arrival struct {
	position int64
	reached  chan struct{}
}

// arrived is called by the commit loop when the index reaches a position. It wakes the callers that wait for that
// position or an earlier one.
func (a *arrivals) arrived(position int64) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.waiters = slices.DeleteFunc(a.waiters, func(w arrival) bool {
		if w.position <= position {
			close(w.reached)
		}
		return w.position <= position
	})
}

// Await waits until the index reaches a log position. It asks no other server. It returns ErrStalled if this server is stalled, for
// example by a hanging disk (drivers.Replica.Halted).
func (s *Store) Await(ctx context.Context, position int64) error {
	a := &s.arrivals
	a.mu.Lock()
	if s.index.Load().End.Position >= position {
		a.mu.Unlock()
		return nil
	}
	reached := make(chan struct{})
	a.waiters = append(a.waiters, arrival{position, reached})
	a.mu.Unlock()
	var err error
	select {
	case <-reached:
		return nil
	case <-s.stopped:
		return ErrStopped
	case <-s.stalled():
		err = ErrStalled
	case <-ctx.Done():
		err = ctx.Err()
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	a.waiters = slices.DeleteFunc(a.waiters, func(w arrival) bool { return w.reached == reached })
	return err
}

// Turns on a shared log
//
// An append takes one round trip, a turn two, and a conflict with its turn three or four. So turns pay while about half of the batches
// would meet a conflict. Store.contended estimates that: a turn that finds entries of others raises it, and any other turn lowers it.

// maxContended is the most turns that a server takes after the others have stopped writing.
const maxContended = 16

// noteConflict makes the next attempt lock a shared log.
func (s *Store) noteConflict() {
	if s.shared != nil {
		s.contended = max(s.contended, 1)
	}
}

// takeTurn locks a shared log after a recent append conflict, so that only this server can append. It then brings the index to the end
// of the log. If no lock is needed, takeTurn does nothing and returns nil.
func (s *Store) takeTurn(ctx context.Context) (drivers.Turn, error) {
	if s.shared == nil || s.contended == 0 {
		return nil, nil
	}
	s.awaitsTurn.Store(true)
	defer s.awaitsTurn.Store(false)
	end := s.index.Load().End
	t, err := s.hold(ctx)
	if errors.Is(err, drivers.ErrUnresolved) {
		if err = s.catchUp(ctx); err == nil {
			t, err = s.hold(ctx)
		}
	}
	if err != nil {
		return nil, err
	}
	if now := s.index.Load().End; now != end && behind(t.Bounds().End, now) {
		// The turn may have expired, and the bounds be older than what a reader has seen since. Only new bounds can prove a loss.
		t.Release()
		return s.takeTurn(ctx)
	}
	if err := s.applyToEnd(ctx, t.Bounds().End); err != nil {
		t.Release()
		return nil, err
	}
	if s.index.Load().End == end {
		s.contended--
	} else {
		s.contended = min(s.contended+1, maxContended)
	}
	return t, nil
}

// hold waits for the lock. Meanwhile it applies the entries that readers and watchers ask for, because the turns of the other servers
// take a round trip each.
func (s *Store) hold(ctx context.Context) (drivers.Turn, error) {
	var turn drivers.Turn
	held := make(chan error, 1)
	go func() {
		held <- contain.Call(ctx, func() (err error) {
			turn, err = s.shared.Hold(ctx)
			return err
		})
	}()
	for {
		select {
		case err := <-held:
			return turn, err
		case e := <-s.edits:
			if e.fn == nil {
				e.done <- s.runEdit(ctx, e)
			} else {
				s.park(e)
			}
		}
	}
}

// turnPatience is how long Store.Follow leaves new entries to a turn.
const turnPatience = 50 * time.Millisecond

// movesAnyway reports whether the index leaves an end without the help of Store.Follow. A turn reads all new entries, and a second
// query for them would only slow it down.
func (s *Store) movesAnyway(ctx context.Context, end drivers.End) bool {
	if s.awaitsTurn.Load() {
		ctx, cancel := context.WithTimeout(ctx, turnPatience)
		defer cancel()
		_ = s.Await(ctx, end.Position+1)
	}
	return s.index.Load().End != end
}

package sqllog

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"runtime"
	"sync"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/contain"
	"github.com/keelson-io/keelson/internal/base/spans"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// The commit loop
//
// One goroutine, Run, makes all changes to the index. Store.Do queues a request and waits. Each batch goes through these steps:
//
//  1. Store.collect takes the queued requests. There is no timer. An idle server commits one request at once, and a busy server commits
//     the requests that arrived during the last sync.
//  2. Store.tryOnce evaluates the batch on a copy of the index.
//  3. Store.append writes the entries, provided that the log still ends where the index does. If there are no entries, nothing is
//     written, but proveCurrent still checks the end of the log, so that the results are not stale (I10).
//  4. Store.publish replaces the index, and passes the events to the observers, such as the watch hub (I15).
//  5. Store.commit wakes the callers. Each caller fetches the values of its own response. Prune waits for these reads (fence.go).
//
// Step 3 fails if another server appended first. Store.decide then applies the new entries and returns to step 2. On a shared log,
// Store.decide first locks the log ("takes a turn"), to prevent a second conflict. If the outcome of an append is unknown,
// Store.decide looks for the batch in the log, and retries only if the batch is certainly missing.
//
// With Options.Relaxed, step 3 does not wait for the disk, and step 5 leaves the strict writes to the syncer (RELAXED.md).
//
// Between batches the loop runs edits. An edit prunes the index, or applies the entries of other servers (follow.go).

// edit is a task for the commit loop that changes the index, but appends nothing to the log.
type edit struct {
	// fn, if set, changes the index. The loop first catches up with the log, but a replica normally skips that step (see runEdit).
	fn func(*mvcc.Builder)
	// upTo is used if fn is nil: the loop applies the log at least up to this position.
	upTo int64
	done chan error
}

// batchTimeout has a channel that is closed when a batch exceeds Options.Timeout. All requests share the channel,
// to avoid a timer per request.
type batchTimeout struct{ c chan struct{} }

// withTimeout runs fn. If fn takes too long, the waiting callers get ErrTimeout and the health checks fail.
func (s *Store) withTimeout(fn func()) {
	current := s.timedOut.Load()
	timer := time.AfterFunc(s.opts.Timeout, func() {
		s.notWritable(ErrTimeout)
		close(current.c)
	})
	fn()
	if !timer.Stop() {
		s.timedOut.Store(&batchTimeout{make(chan struct{})})
	}
}

// Run is the commit loop. When ctx ends, Run answers the current batch and returns.
func (s *Store) Run(ctx context.Context) error {
	defer close(s.stopped)
	if s.buffer != nil {
		syncing, stop := context.WithCancel(ctx)
		var syncer sync.WaitGroup
		defer syncer.Wait()
		defer stop()
		syncer.Go(func() { defer contain.Catch(ctx); s.buffer.run(syncing) })
	}
	batch := make([]*call, 0, s.opts.MaxBatchRequests)
	for ctx.Err() == nil { // check ctx here too: after ctx has ended, select may still pick another ready case
		select {
		case <-ctx.Done():
		case e := <-s.edits:
			e.done <- s.runEdit(ctx, e)
		case first := <-s.calls:
			batch = s.commit(ctx, append(batch[:0], first))
			clear(batch)
		}
	}
	return nil
}

const (
	// maxYields limits how many times Store.collect yields the CPU to other goroutines before it takes the queued requests.
	maxYields = 4
	// maxYieldTime limits how long Store.collect yields the CPU in total. On a busy machine, a single yield can be slow.
	maxYieldTime = 200 * time.Microsecond
	// Store.collect stops yielding the CPU after fewSingles batches in a row have had only one request.
	fewSingles = 8
)

// collect adds the queued requests to a batch. Large batches are efficient: an append costs nearly the same for 100 requests as for
// one. So this method first yields the CPU, to let other goroutines finish decoding their requests. It does not yield while requests
// arrive one at a time, because yielding wakes idle threads and that takes time.
func (s *Store) collect(batch []*call) []*call {
	if len(s.calls) > 0 {
		s.singles = 0
	}
	start := time.Now()
	for i := 0; s.singles < fewSingles && i < maxYields && time.Since(start) < maxYieldTime; i++ {
		runtime.Gosched()
	}
	s.singles = min(s.singles+1, fewSingles)
	size := batch[0].size
	for len(batch) < s.opts.MaxBatchRequests && size < s.opts.MaxBatchBytes {
		select {
		case c := <-s.calls:
			batch = append(batch, c)
			size += c.size
			s.singles = 0
		default:
			return batch
		}
	}
	return batch
}

// commit runs all steps for one batch. If the log must be locked (takeTurn), commit locks it before collecting the batch. So requests
// that arrive during the wait for the lock join the batch.
func (s *Store) commit(ctx context.Context, batch []*call) []*call {
	var results []mvcc.Result
	var built *mvcc.Builder
	var err error
	s.withTimeout(func() {
		var t drivers.Turn
		if t, err = s.takeTurn(context.WithoutCancel(ctx)); err != nil {
			err = s.writeFailed(err)
		}
		batch = s.collect(batch)
		ctx := traceBatch(ctx, batch)
		if err == nil {
			d := &decision{requests: make([]any, len(batch)), turn: t, certificates: certificates(batch)}
			for i, c := range batch {
				d.requests[i] = c.request
				if c.caller != nil && d.callers == nil {
					d.callers = make([]*mvcc.Caller, len(batch))
				}
				if c.caller != nil {
					d.callers[i] = c.caller
				}
			}
			results, err = s.decide(ctx, d)
			built = d.built
		}
	})
	for i, c := range batch {
		if err != nil {
			c.result = mvcc.Result{Err: err}
		} else {
			c.result = results[i]
		}
		c.fence = s.scrubber.readers.enter()
	}
	if s.buffer != nil && err == nil {
		s.answerRelaxed(batch, built)
		return batch
	}
	for _, c := range batch {
		s.answer(c)
	}
	return batch
}

// answer wakes the caller, who then owns c again. It does not block.
func (s *Store) answer(c *call) {
	s.buffer.returnShare(c.share)
	c.done <- struct{}{}
}

// decision holds the state that Store.decide keeps between its attempts to commit one batch.
type decision struct {
	requests []any
	callers  []*mvcc.Caller // nil if no request has a caller
	turn     drivers.Turn   // the lock on a shared log; nil if it is not held
	term     uint64         // the term of the last evaluation
	tenure   tenure
	built    *mvcc.Builder // the changes of that evaluation
	stale    int           // the number of attempts that needed a value that was already scrubbed
	applying time.Duration // the time spent evaluating and publishing

	certificates []string
}

// decide tries to commit a batch until the outcome is final, and releases the lock on the log (d.turn). The results reflect
// all earlier writes (I10).
//
// ctx ends when the server stops. A running append still finishes. If its outcome is unknown, a stopping server does not look for the
// batch in the log: if the cluster had no quorum, that search would delay the shutdown and then fail.
func (s *Store) decide(ctx context.Context, d *decision) ([]mvcc.Result, error) {
	serving := ctx
	ctx = context.WithoutCancel(ctx)
	for {
		end := s.index.Load().End
		var results []mvcc.Result
		err := s.divergedErr()
		if err == nil && s.doubt != nil {
			err = s.catchUp(serving)
		}
		if err == nil {
			results, err = s.tryOnce(ctx, d)
		}
		if d.turn != nil {
			d.turn.Release()
			d.turn = nil
		}
		switch {
		case err == nil:
			s.notify(Update{Kind: Applied, Requests: d.requests, Results: results, Took: d.applying})
			return results, nil
		case errors.Is(err, drivers.ErrConflict):
			if d.turn, err = s.afterConflict(ctx, end, err); err == nil {
				continue
			}
		case errors.Is(err, drivers.ErrUnresolved), errors.Is(err, errStale):
			// Catch up with the log and retry. The log returns ErrUnresolved if an earlier append or scrub has an unknown outcome.
			// The catchUp call at the top of the loop handles only the append case, because a scrub does not set s.doubt.
			if err = s.catchUp(ctx); err == nil {
				continue
			}
		case errors.Is(err, drivers.ErrUncertain):
			switch landed, rerr := s.resolve(serving); {
			case rerr != nil:
				err = fmt.Errorf("%w; %w", err, rerr)
			case landed:
				s.notify(Update{Kind: Applied, Requests: d.requests, Results: results, Took: d.applying})
				return results, nil
			default:
				continue // the batch is not in the log, and never will be
			}
		}
		switch {
		case serving.Err() == nil, !errors.Is(err, serving.Err()):
			return nil, s.writeFailed(err)
		case errors.Is(err, drivers.ErrUncertain):
			return nil, err // a shutdown is not a failure of the log
		default:
			return nil, ErrStopped
		}
	}
}

// afterConflict applies the entries of the server that appended first. It also locks a shared log, to prevent a second conflict.
func (s *Store) afterConflict(ctx context.Context, end drivers.End, conflict error) (drivers.Turn, error) {
	defer spans.Start(ctx).End(spans.CatchUp)
	s.contended = contendedBatches
	t, err := s.takeTurn(ctx)
	if err == nil && t == nil {
		err = s.catchUp(ctx)
	}
	if err == nil && s.index.Load().End == end {
		// The log reports a conflict, but its end has not moved. Fail the batch, because retrying would loop forever.
		err = fmt.Errorf("%w: the log does not accept its own end: %v", ErrStorage, conflict)
		if t != nil {
			t.Release()
		}
	}
	return t, err
}

// errStale means that another server has scrubbed a value that the evaluation needs.
var errStale = errors.New("the index is behind the log")

// tryOnce evaluates the batch on the current index and commits the batch. If another server has scrubbed a needed value, tryOnce
// returns errStale to ask for a retry. After readAttempts retries, the request that needs the value fails, and the
// rest of the batch is committed.
func (s *Store) tryOnce(ctx context.Context, d *decision) ([]mvcc.Result, error) {
	var stale error
	d.term = s.opts.Term()
	env := mvcc.Env{
		Callers: d.callers, MinLeaseTTL: s.opts.MinLeaseTTL, Term: d.term, Corrupt: s.opts.Corrupt, Later: true,
		Certificates: d.certificates, CertificateInPuts: s.opts.CertificateInPuts,
		Values: func(positions []int64) ([][]byte, error) {
			got, err := s.fetch(ctx, positions)
			if errors.Is(err, drivers.ErrScrubbed) {
				stale = fmt.Errorf("%w: %w", errStale, err)
			}
			return got, err
		},
	}
	env.NewGeneration, env.BeginGeneration = s.keepLineage(d)
	ix := s.index.Load()
	start := time.Now()
	evaluation := spans.Start(ctx)
	b, results := mvcc.Evaluate(ix, env, d.requests)
	evaluation.End(spans.Evaluate)
	d.built = b
	d.applying = time.Since(start)
	switch {
	case stale != nil && s.followed != nil && d.stale < readAttempts:
		d.stale++
		return nil, stale
	case len(b.Entries()) > 0:
		return results, s.append(ctx, ix, b, d)
	}
	// Check the end of the log even if d.turn is held: that lock may have expired before the last request arrived.
	return results, s.proveCurrent(ctx, ix)
}

// proveCurrent checks that the log still ends where ix ends. If the ends differ, it returns ErrConflict.
func (s *Store) proveCurrent(ctx context.Context, ix *mvcc.Index) error {
	defer spans.Start(ctx).End(spans.ReadIndex)
	bounds, err := s.log.ReadIndex(ctx)
	if err == nil && bounds.End != ix.End {
		err = drivers.ErrConflict
	}
	return err
}

// append adds the builder's entries to the log, and publishes its index.
func (s *Store) append(ctx context.Context, ix *mvcc.Index, b *mvcc.Builder, d *decision) error {
	batch := drivers.Batch{Time: s.opts.Now(), Server: s.opts.Server(), Term: d.term, Entries: b.Entries()}
	s.steps.note(ix.End.Position, batch.Time)
	if _, err := rand.Read(batch.ID[:]); err != nil {
		return err
	}
	b.Stamp(&batch.ID)
	start := time.Now()
	commit := spans.Start(ctx)
	var err error
	if s.buffer != nil {
		err = s.buffer.append(ctx, ix.End, &batch, b.Rev())
	} else {
		err = s.log.Append(ctx, ix.End, &batch)
	}
	commit.End(spans.Commit)
	if err != nil {
		if errors.Is(err, drivers.ErrUncertain) {
			s.doubt = &doubt{after: ix.End, id: batch.ID}
		}
		return err
	}
	if b.BeganGeneration() {
		s.begunIn = d.tenure
	}
	appended := time.Now()
	defer spans.Start(ctx).End(spans.Publish)
	s.notify(Update{Kind: Appended, Requests: d.requests, Entries: len(batch.Entries), Took: appended.Sub(start)})
	s.failure.Store(nil)
	end := drivers.End{Position: ix.End.Position + int64(len(batch.Entries)), Batch: batch.ID}
	s.publish(b, end)
	d.applying += time.Since(appended)
	return nil
}

// publish makes the builder's index visible to readers, and then tells the observers.
func (s *Store) publish(b *mvcc.Builder, end drivers.End) {
	events := b.Events()
	for _, ev := range events {
		if len(ev.Value) > 0 {
			s.cache.put(ev.Position, ev.Value)
		}
		if ev.Prev.Position != 0 {
			s.cache.retire(ev.Prev.Position)
		}
	}
	old := s.index.Load()
	ix := b.Index(end)
	s.hashes.compacted(b.Compactions()) // must happen before Prune can see the compaction
	if s.lostLeases != nil {
		s.lostLeases.noteEnded(ix, b.Leases())
	}
	s.setIndex(ix)
	s.arrivals.arrived(end.Position)
	at := b.AuthChangedAt()
	s.notify(Update{
		Kind: Committed, Index: ix, Events: events, Leases: b.Leases(), AuthAt: at,
		Watchable: len(events) > 0 || at > 0 || ix.Rev != old.Rev, // mvcc.Bump raises the revision without an event
		Members:   !ix.SameMembers(old), Alarms: !ix.SameAlarms(old), Compacted: ix.Compact != old.Compact,
	})
}

func (s *Store) setIndex(ix *mvcc.Index) {
	s.index.Store(ix)
	if s.buffer != nil {
		s.buffer.published(ix)
	}
}

// notWritable records a write error for the health checks, and logs it.
func (s *Store) notWritable(err error) {
	if s.failure.Swap(&err) == nil {
		s.writeReminder.Over() // this is a new failure, so log it at once
	}
	if s.writeReminder.Due(err.Error()) {
		s.opts.Logger.Error("the log cannot be written to", "error", err)
	}
}

// writeFailed records a storage error for the health checks, and returns the error that the requests get.
func (s *Store) writeFailed(err error) error {
	if d := s.divergedErr(); d != nil {
		return d
	}
	if isLeaderError(err) {
		return err // not a storage failure
	}
	s.notWritable(err)
	if errors.Is(err, drivers.ErrUncertain) {
		return err
	}
	return fmt.Errorf("%w: %w", ErrStorage, err)
}

// edit runs e in the commit loop, and waits for it.
func (s *Store) edit(ctx context.Context, e edit) error {
	e.done = make(chan error, 1)
	select {
	case s.edits <- e:
	case <-ctx.Done():
		return ctx.Err()
	case <-s.stopped:
		return ErrStopped
	}
	select {
	case err := <-e.done:
		return err
	case <-ctx.Done():
		return ctx.Err()
	case <-s.stopped:
		return ErrStopped
	}
}

// syncLoop waits until the commit loop has finished its current batch or edit. The loop then catches up with the log, which reveals
// whether the log has lost entries. On a Raft replica, the loop catches up only if the outcome of its last append is unknown.
func (s *Store) syncLoop(ctx context.Context) error {
	return s.edit(ctx, edit{fn: func(*mvcc.Builder) {}})
}

func (s *Store) runEdit(ctx context.Context, e edit) error {
	if err := s.divergedErr(); err != nil {
		return err
	}
	// Ignore cancellation. Otherwise a shutdown would interrupt the reads below, and be recorded as a storage failure.
	ctx = context.WithoutCancel(ctx)
	if e.fn == nil {
		if err := s.applyUpTo(ctx, e.upTo); err != nil {
			return s.writeFailed(err)
		}
		return nil
	}
	// A replica normally skips catchUp: the replica applies entries as they arrive, and pruning must not wait for other members.
	if s.replica == nil || s.doubt != nil {
		if err := s.catchUp(ctx); err != nil {
			return s.writeFailed(err)
		}
	}
	ix := s.index.Load()
	b := ix.Edit(false)
	e.fn(b)
	s.setIndex(b.Index(ix.End))
	return nil
}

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
	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// The commit loop
//
// One goroutine, Run, makes all changes to the index. Store.Do queues a request and waits. Each batch goes through these steps:
//
//  1. Store.collect takes the queued requests. An idle server commits one request at once, and a busy server commits
//     the requests that arrived during the last sync.
//  2. Store.evaluate evaluates the batch on a copy of the index.
//  3. Store.append writes the entries, provided that the log still ends where the index does. If there are no entries, nothing is
//     written, but proveCurrent still checks the end of the log, so that the results are not stale (I10).
//  4. Store.publish replaces the index, and passes the events to the observers, such as the watch hub (I15).
//  5. Store.finish wakes the callers. Each caller fetches the values of its own response. Prune waits for these reads (holds.go).
//
// Step 3 fails if another server appended first. Store.decide then applies the new entries and returns to step 2. On a shared log,
// Store.decide first locks the log ("takes a turn"), to prevent a second conflict. If the outcome of an append is unknown,
// Store.decide looks for the batch in the log, and retries only if the batch is certainly missing.
//
// If the log is far away, the next batches begin during step 3 (pipeline.go).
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

	// Store.edit sets the other fields.
	catchUps uint64       // Store.catchUps after the caller had seen upTo
	gaveUp   func() error // returns an error once the caller has stopped waiting
	done     chan error
}

// batchTimeout has a channel that is closed when a batch exceeds Options.Timeout. All requests share the channel,
// to avoid a timer per request.
type batchTimeout struct{ c chan struct{} }

// startTimeout begins the wait for a batch, unless one has begun. If stopTimeout comes too late, the waiting callers get ErrTimeout and
// the health checks fail.
func (s *Store) startTimeout(began time.Time) {
	if s.timeout != nil {
		return
	}
	current := s.timedOut.Load()
	s.timeout = time.AfterFunc(s.opts.Timeout-time.Since(began), func() {
		s.notWritable(ErrTimeout)
		close(current.c)
	})
}

func (s *Store) stopTimeout() {
	if s.timeout != nil && !s.timeout.Stop() {
		s.timedOut.Store(&batchTimeout{make(chan struct{})})
	}
	s.timeout = nil
}

// Run is the commit loop. When ctx ends, Run answers the batches that it has sent, and returns.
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
		calls, gap := s.intake()
		select {
		case <-ctx.Done():
		case <-gap:
		case <-s.pipeline.oldestDone():
			s.land()
		case e := <-s.edits:
			s.park(e)
		case first := <-calls:
			if s.overlaps() {
				s.launch(ctx, first)
			} else {
				clear(s.commit(ctx, append(batch, first)))
			}
		}
		if len(s.pipeline.flights) == 0 {
			s.whenEmpty(ctx)
		}
	}
	for len(s.pipeline.flights) > 0 {
		s.land()
	}
	s.whenEmpty(ctx)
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
	size := 0
	for _, c := range batch {
		size += c.size
	}
	for s.hasRoom(len(batch), size) {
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

// hasRoom reports whether a batch can take another request.
func (s *Store) hasRoom(requests, bytes int) bool {
	return requests == 0 || requests < s.opts.MaxBatchRequests && bytes < s.opts.MaxBatchBytes
}

// commit runs all steps for one batch. If the log must be locked (takeTurn), commit locks it before collecting the batch. So requests
// that arrive during the wait for the lock join the batch.
func (s *Store) commit(ctx context.Context, batch []*call) []*call {
	s.startTimeout(time.Now())
	arrived := len(batch) + len(s.calls)
	turn, err := s.takeTurn(context.WithoutCancel(ctx))
	if ctx.Err() == nil {
		batch = s.collect(batch)
	}
	d := newDecision(batch)
	d.beforeTurn = len(batch) <= arrived
	if d.turn = turn; err != nil {
		err = s.writeFailed(err)
	} else {
		err = s.decide(d.traced(ctx), d)
	}
	s.stopTimeout()
	s.finish(d, err)
	return d.calls
}

// decide tries to commit a batch until the outcome is final, and releases the lock on the log (d.turn). The results reflect
// all earlier writes (I10).
//
// ctx ends when the server stops. A running append still finishes. If its outcome is unknown, a stopping server does not look for the
// batch in the log: if the cluster had no quorum, that search would delay the shutdown and then fail.
func (s *Store) decide(ctx context.Context, d *decision) error {
	serving := ctx
	ctx = context.WithoutCancel(ctx)
	for {
		end := s.index.Load().End
		err := s.divergedErr()
		if err == nil && len(s.doubts) > 0 {
			err = s.catchUp(serving)
		}
		if err == nil {
			err = s.tryOnce(ctx, d)
		}
		d.releaseTurn()
		switch {
		case err == nil:
			return nil
		case errors.Is(err, drivers.ErrConflict):
			d.beforeTurn = true
			if d.turn, err = s.afterConflict(ctx, end, err); err == nil {
				continue
			}
		case errors.Is(err, drivers.ErrUnresolved), errors.Is(err, errStale):
			// Catch up with the log and retry. The log returns ErrUnresolved if an earlier append or scrub has an unknown outcome.
			// The catchUp call at the top of the loop handles only the append case, because a scrub adds nothing to s.doubts.
			if err = s.catchUp(ctx); err == nil {
				continue
			}
		case d.doubt != nil:
			var landed bool
			if landed, err = d.doubt.outcome(s.catchUp(serving)); landed {
				return nil
			}
			if d.doubt = nil; err == nil {
				continue // the batch is not in the log, and never will be
			}
		}
		return s.finalError(serving, err)
	}
}

// finalError returns the error for the requests of a batch that is given up. ctx ends when the server stops.
func (s *Store) finalError(ctx context.Context, err error) error {
	switch {
	case ctx.Err() == nil, !errors.Is(err, ctx.Err()):
		return s.writeFailed(err)
	case errors.Is(err, drivers.ErrUncertain):
		return err // a shutdown is not a failure of the log
	}
	return ErrStopped
}

// afterConflict applies the entries of the server that appended first. It also locks a shared log, to prevent a second conflict.
func (s *Store) afterConflict(ctx context.Context, end drivers.End, conflict error) (drivers.Turn, error) {
	defer spans.Start(ctx).End(spans.CatchUp)
	s.noteConflict()
	t, err := s.takeTurn(ctx)
	if err == nil && t == nil {
		err = s.catchUp(ctx)
	}
	if err == nil && s.index.Load().End == end {
		// The log reports a conflict, but its end has not moved. Fail the batch, because retrying would loop forever.
		err = fmt.Errorf("%w: the log does not accept its own end: %w", ErrStorage, conflict)
		if t != nil {
			t.Release()
		}
	}
	return t, err
}

// tryOnce evaluates the batch on the current index, and commits it.
func (s *Store) tryOnce(ctx context.Context, d *decision) error {
	if err := s.evaluate(ctx, d, s.index.Load(), s.begunIn); err != nil {
		return err
	}
	if d.batch != nil {
		return s.append(ctx, d)
	}
	if d.turn != nil && d.beforeTurn && d.turn.Bounds().End == d.base.End {
		return nil // the turn's bounds are as good as a ReadIndex
	}
	// The lock proves nothing, because it may have expired before the last request arrived. It goes first: the servers that hold it
	// or wait for it may occupy all sessions of a pooler.
	d.releaseTurn()
	return s.proveCurrent(ctx, d.base)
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

// append adds the batch to the log, and publishes its index.
func (s *Store) append(ctx context.Context, d *decision) (err error) {
	d.sent = time.Now()
	commit := spans.Start(ctx)
	if s.buffer != nil {
		err = s.buffer.append(ctx, d.base.End, d.batch, d.built.Rev())
	} else {
		err = s.log.Append(ctx, d.base.End, d.batch)
	}
	commit.End(spans.Commit)
	switch {
	case err == nil:
		s.appended(d)
	case errors.Is(err, drivers.ErrUncertain):
		s.noteDoubt(d, err)
	}
	return err
}

// publish makes the builder's index visible to readers, and then tells the observers.
func (s *Store) publish(b *mvcc.Builder, end drivers.End) {
	events := b.Events()
	for _, ev := range events {
		if len(ev.Value) > 0 {
			s.cache.put(ev.Position, ev.Value)
		}
		if ev.Prev().Position != 0 {
			s.cache.retire(ev.Prev().Position)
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
		Standby: ix.Standby() != old.Standby(),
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

// writable ends the recorded write error after a batch was appended. A small batch may fit on a full disk, so it proves no room.
func (s *Store) writable(b *drivers.Batch) {
	if last := s.failure.Load(); last != nil && errors.Is(*last, drivers.ErrNoSpace) {
		size := 0
		for i := range b.Entries {
			size += len(b.Entries[i].Meta) + len(b.Entries[i].Value)
		}
		if size < probeRoom {
			return
		}
	}
	s.failure.Store(nil)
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
	e.catchUps = s.catchUps.Load()
	e.gaveUp = ctx.Err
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

// syncLoop waits until the commit loop has finished its current batches or edit. The loop then catches up with the log, which reveals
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
		if err := e.gaveUp(); err != nil {
			return err
		}
		if e.catchUps < s.caughtUp {
			return nil // the index has reached an end that is newer than e.upTo, even if it is lower
		}
		if err := s.applyUpTo(ctx, e.upTo); err != nil {
			return s.writeFailed(err)
		}
		return nil
	}
	// A replica normally skips catchUp: the replica applies entries as they arrive, and pruning must not wait for other members.
	if s.replica == nil || len(s.doubts) > 0 {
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

// The code below has the steps that a batch takes whether or not others are in flight.

// decision is a batch of calls on its way through the commit loop.
type decision struct {
	calls        []*call
	requests     []any
	callers      []*mvcc.Caller // nil if no request has a caller
	certificates []string
	steps        spans.Recorder // nil unless a call is traced
	turn         drivers.Turn   // the lock on a shared log; nil if it is not held
	beforeTurn   bool           // all calls had arrived when the lock was asked for
	stale        int            // the number of attempts that needed a value that was already scrubbed
	ahead        int            // the number of batches that were in flight when this one was sent

	// The other fields describe the last attempt.
	base     *mvcc.Index
	built    *mvcc.Builder
	results  []mvcc.Result
	batch    *drivers.Batch // nil if there are no entries
	begunIn  tenure         // Store.begunIn after the batch
	sent     time.Time
	doubt    *doubt        // set if the outcome of the append was unknown
	applying time.Duration // the time spent evaluating and publishing
}

func newDecision(calls []*call) *decision {
	d := &decision{calls: calls, requests: make([]any, len(calls)), certificates: certificates(calls), steps: traceBatch(calls)}
	for i, c := range calls {
		d.requests[i] = c.request
		if c.caller == nil {
			continue
		}
		if d.callers == nil {
			d.callers = make([]*mvcc.Caller, len(calls))
		}
		d.callers[i] = c.caller
	}
	return d
}

func (d *decision) releaseTurn() {
	if d.turn != nil {
		d.turn.Release()
		d.turn = nil
	}
}

// end returns the end of the log after d.batch.
func (d *decision) end() drivers.End {
	return drivers.End{Position: d.base.End.Position + int64(len(d.batch.Entries)), Batch: d.batch.ID}
}

// size returns the bytes of the requests or of their entries, whichever are more. A small request can delete many keys.
func (d *decision) size() int {
	requests, entries := 0, 0
	for _, c := range d.calls {
		requests += c.size
	}
	for _, e := range d.built.Entries() {
		entries += len(e.Meta) + len(e.Value)
	}
	return max(requests, entries)
}

// errStale means that another server has scrubbed a value that the evaluation needs.
var errStale = errors.New("the index is behind the log")

// evaluate is step 2. If another server has scrubbed a needed value, it returns errStale to ask for a retry. After readAttempts
// retries, only the request that needs the value fails.
func (s *Store) evaluate(ctx context.Context, d *decision, base *mvcc.Index, begunIn tenure) error {
	var stale error
	env := mvcc.Env{
		Callers: d.callers, MinLeaseTTL: s.opts.MinLeaseTTL, Term: s.opts.Term(), Corrupt: s.opts.Corrupt, Later: true,
		Certificates: d.certificates, CertificateInPuts: s.opts.CertificateInPuts,
		Values: func(positions []int64) ([][]byte, error) {
			got, err := s.valuesAtTip(ctx, positions)
			if errors.Is(err, drivers.ErrScrubbed) {
				stale = fmt.Errorf("%w: %w", errStale, err)
			}
			return got, err
		},
	}
	now := s.keepLineage(&env, begunIn)
	start := time.Now()
	evaluation := spans.Start(ctx)
	d.base, d.batch, d.begunIn = base, nil, begunIn
	d.built, d.results = mvcc.Evaluate(base, env, d.requests)
	evaluation.End(spans.Evaluate)
	d.applying = time.Since(start)
	if stale != nil && s.followed != nil && d.stale < readAttempts {
		d.stale++
		return stale
	}
	if d.built.BeganGeneration() {
		d.begunIn = now
	}
	if entries := d.built.Entries(); len(entries) > 0 {
		d.batch = &drivers.Batch{Time: s.opts.Now(), Server: s.opts.Server(), Term: env.Term, Entries: entries}
		s.steps.note(base.End.Position, d.batch.Time)
		_, _ = rand.Read(d.batch.ID[:]) // never fails
		d.built.Stamp(&d.batch.ID)
	}
	return nil
}

// appended is step 4, for a batch that the log has taken.
func (s *Store) appended(d *decision) {
	start := time.Now()
	defer spans.StartFor(d.steps).End(spans.Publish)
	s.begunIn = d.begunIn
	s.notify(Update{Kind: Appended, Requests: d.requests, Entries: len(d.batch.Entries), InFlight: d.ahead, Took: start.Sub(d.sent)})
	s.writable(d.batch)
	s.publish(d.built, d.end())
	d.applying += time.Since(start)
}

// finish is step 5. All calls get the error, unless it is nil.
func (s *Store) finish(d *decision, err error) {
	if err == nil {
		s.notify(Update{Kind: Applied, Requests: d.requests, Results: d.results, Took: d.applying})
	}
	for i, c := range d.calls {
		if err != nil {
			c.result = mvcc.Result{Err: err}
		} else {
			c.result = d.results[i]
		}
		c.ticket = s.scrubber.readers.enter()
	}
	if s.buffer != nil && err == nil {
		s.answerRelaxed(d.calls, d.built)
		return
	}
	for _, c := range d.calls {
		s.answer(c)
	}
}

// answer wakes the caller, who then owns c again. It does not block.
func (s *Store) answer(c *call) {
	s.buffer.returnShare(c.share)
	c.done <- struct{}{}
}

// tenure is a stretch of time in which the log cannot have gone back behind this server. A restart begins another one too.
type tenure struct {
	known       bool
	term, epoch uint64
}

// keepLineage sets env so that the first client write of each tenure begins a generation (package lineage). Otherwise two histories could
// share a generation after the log has gone back. keepLineage returns the tenure of the evaluation.
func (s *Store) keepLineage(env *mvcc.Env, begunIn tenure) (now tenure) {
	if s.opts.Lineage {
		now = tenure{true, env.Term, s.epoch()}
		env.NewGeneration = lineage.NewID
		env.BeginGeneration = now != begunIn
	}
	return now
}

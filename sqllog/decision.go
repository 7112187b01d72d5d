package sqllog

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/spans"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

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

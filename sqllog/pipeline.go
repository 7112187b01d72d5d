package sqllog

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/contain"
	"github.com/keelson-io/keelson/internal/base/spans"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// Several batches in flight
//
// If the log is far away (drivers.Pipeliner), the commit loop does not wait in step 3 of loop.go. It evaluates the next batch on the
// index that the last one will produce, and sends it too:
//
//	published index ◀── flight 1 ◀── flight 2 ◀── flight 3 ◀── the next batch
//	what readers see    oldest                    tip
//
// Store.launch does the steps 1 to 3, and Store.land does the steps 4 and 5 for the oldest flight. The pipeline handles only success.
// After any failure the pipeline drains. Store.whenEmpty then retries the unfinished requests, one batch at a time.
//
// These rules keep a batch that fails from having any effect:
//
//   - Only the commit loop sees the index and the values of a flight. While there are flights, only a landing changes the published index.
//   - A flight lands only if it is durable, and if the published index ends where the flight began. So no result depends on a batch
//     that is not durable. That includes errors and failed compares.
//   - A flight without entries lands only if no other server had appended when its requests arrived. A ReadIndex shows that. The
//     success of an earlier flight does not, because its acknowledgement may have been slow.
//   - A request is evaluated again only if its batch is not in the log, and never will be. If the log cannot tell, the outcome stays unknown.
//
// A batch is launched only while less than Options.MaxBatchBytes is in flight.

// flight is a batch that was sent, and has not landed.
type flight struct {
	*decision
	// tip is the index after the batch. published is where the published index ended at the launch.
	tip       *mvcc.Index
	published drivers.End
	bytes     int

	// The other fields are valid once done is closed.
	done chan struct{}
	err  error
	seen drivers.End // the result of ReadIndex, if the batch has no entries
}

// pipeline is the state of the flights. Only the commit loop uses it.
type pipeline struct {
	log     drivers.Pipeliner // nil if batches never overlap
	flights []*flight         // the oldest first
	bytes   int               // their sum
	// failed has the batches that could not land, in their order.
	failed []*decision
	// parked has the edits that wait for a landing, or for an empty pipeline.
	parked []edit
	// paced is when the next batch would begin, if each had kept the window's gap.
	paced time.Time
}

// savedGaps is how many batches may begin early after a lull. The gap makes batches larger under load. Requests that meet by chance
// would only wait, and for a whole millisecond, because that is the resolution of an idle process's timers.
const savedGaps = 3

func (p *pipeline) newest() *flight { return p.flights[len(p.flights)-1] }

// BatchesInFlight returns the number of flights with entries. The simulator aims its faults by it.
func (p *pipeline) BatchesInFlight() (n int) {
	for _, f := range p.flights {
		if f.batch != nil {
			n++
		}
	}
	return n
}

// oldestDone returns nil if there is no flight.
func (p *pipeline) oldestDone() <-chan struct{} {
	if len(p.flights) == 0 {
		return nil
	}
	return p.flights[0].done
}

// overlaps reports whether the next batch becomes a flight.
func (s *Store) overlaps() bool {
	p := &s.pipeline
	return len(p.flights) > 0 || p.log != nil && s.contended == 0 && len(s.doubts) == 0 && p.log.Window().Depth > 1
}

// intake returns the queue of calls if the next batch may begin now. If it only has to wait for some time, intake returns a timer instead.
func (s *Store) intake() (<-chan *call, <-chan time.Time) {
	p := &s.pipeline
	if len(p.flights) == 0 {
		return s.calls, nil
	}
	select {
	case <-p.oldestDone(): // a landing comes first, because a launch may have to wait for the network
		return nil, nil
	default:
	}
	newest, window := p.newest(), p.log.Window()
	needsEmpty := func(e edit) bool { return e.fn != nil || e.upTo > newest.tip.End.Position }
	isFull := len(p.flights) >= window.Depth || p.bytes >= s.opts.MaxBatchBytes
	if isFull || len(p.failed) > 0 || slices.ContainsFunc(p.parked, needsEmpty) {
		return nil, nil
	}
	if left := time.Until(p.paced) - savedGaps*window.Gap; left > 0 {
		return nil, time.After(left)
	}
	return s.calls, nil
}

// launch evaluates a batch on the tip, and sends it.
func (s *Store) launch(ctx context.Context, first *call) {
	p := &s.pipeline
	base, begunIn := s.index.Load(), s.begunIn
	f := &flight{decision: newDecision(s.collect([]*call{first})), published: base.End, done: make(chan struct{})}
	if f.ahead = len(p.flights); f.ahead > 0 {
		base, begunIn = p.newest().tip, p.newest().begunIn
	}
	s.startTimeout(time.Now())
	ctx = f.traced(context.WithoutCancel(ctx))
	if s.divergedErr() != nil || s.evaluate(ctx, f.decision, base, begunIn) != nil {
		p.failed = append(p.failed, f.decision)
		return
	}
	outcome := s.send(ctx, f)
	go func() {
		defer close(f.done)
		f.err = drivers.ErrUncertain // stays after a panic
		defer contain.Catch(ctx)
		f.err = outcome()
	}()
	gap := p.log.Window().Gap
	p.paced = f.sent.Add(min(max(p.paced.Sub(f.sent), 0), savedGaps*gap) + gap)
	f.bytes = f.size()
	p.bytes += f.bytes
	p.flights = append(p.flights, f)
	s.opts.Machine.Announce(p)
}

// send begins step 3, and returns the function that waits for its end.
func (s *Store) send(ctx context.Context, f *flight) func() error {
	step := spans.Start(ctx)
	f.sent = time.Now()
	if f.batch == nil {
		f.tip = f.base
		return func() error {
			defer step.End(spans.ReadIndex)
			bounds, err := s.log.ReadIndex(ctx)
			f.seen = bounds.End
			return err
		}
	}
	f.tip = f.built.Index(f.end())
	outcome := s.pipeline.log.Submit(ctx, f.base.End, f.batch)
	return func() error {
		defer step.End(spans.Commit)
		return outcome()
	}
}

// land waits for the oldest flight, and answers it if it has succeeded.
func (s *Store) land() {
	p := &s.pipeline
	f := p.flights[0]
	<-f.done
	if window := p.log.Window(); window.Depth > 1 && len(p.flights) >= window.Depth {
		// A full window is no lull. Early batches would fill it again too soon, and so stall the writes once in each round trip.
		p.paced = time.Now().Add(max(time.Until(p.paced), savedGaps*window.Gap))
	}
	p.flights = slices.Delete(p.flights, 0, 1)
	p.bytes -= f.bytes
	s.opts.Machine.Announce(p)
	if f.err == nil && f.batch == nil && !p.explains(f) {
		f.err = drivers.ErrConflict
	}
	// If an earlier flight has not landed, this one was evaluated on changes that may not be in the log.
	if f.err != nil || f.base.End != s.index.Load().End {
		s.setAside(f)
		return
	}
	if len(p.failed) == 0 && !slices.ContainsFunc(p.flights, s.isLate) {
		s.stopTimeout()
	}
	if f.batch != nil {
		s.appended(f.decision)
	}
	s.finish(f.decision, nil)
	if len(p.flights) > 0 {
		s.startTimeout(p.flights[0].sent)
	}
	p.parked = slices.DeleteFunc(p.parked, s.answerIfReached)
}

// isLate reports whether the callers of a flight have timed out.
func (s *Store) isLate(f *flight) bool { return time.Since(f.sent) >= s.opts.Timeout }

// explains reports whether the end that a flight without entries has seen is this server's own. An earlier end is its own if the
// earlier flights land. A later flight was sent after the requests had arrived.
func (p *pipeline) explains(f *flight) bool {
	if f.seen.Position < f.base.End.Position {
		return !behind(f.seen, f.published)
	}
	return f.seen == f.base.End || slices.ContainsFunc(p.flights, func(later *flight) bool { return later.tip.End == f.seen })
}

// setAside leaves a flight to Store.whenEmpty.
func (s *Store) setAside(f *flight) {
	p := &s.pipeline
	switch {
	case f.batch != nil && (f.err == nil || errors.Is(f.err, drivers.ErrUncertain)): // nil: it follows a batch in doubt
		s.noteDoubt(f.decision, f.err)
	case errors.Is(f.err, drivers.ErrConflict) && len(p.failed) == 0:
		s.noteConflict()
	}
	// A successful retry hides this failure from the clients. Later flights only fail because of the first.
	usual := f.err == nil || errors.Is(f.err, drivers.ErrConflict) || isLeaderError(f.err)
	if !usual && len(p.failed) == 0 && s.flightReminder.Due(f.err.Error()) {
		s.opts.Logger.Warn("a batch in flight has failed, so its requests take longer or fail", "error", f.err)
	}
	p.failed = append(p.failed, f.decision)
}

// park takes an edit. It runs when the pipeline is empty, unless a landing does its work.
func (s *Store) park(e edit) {
	if !s.answerIfReached(e) {
		s.pipeline.parked = append(s.pipeline.parked, e)
	}
}

func (s *Store) answerIfReached(e edit) bool {
	reached := e.fn == nil && e.upTo <= s.index.Load().End.Position
	if reached {
		e.done <- s.divergedErr()
	}
	return reached
}

// whenEmpty does the work that has waited for an empty pipeline.
func (s *Store) whenEmpty(ctx context.Context) {
	again := s.resolveFailed(ctx)
	if len(again) > 0 { // readers must not wait for the retry
		s.runParked(ctx, func(e edit) bool { return e.fn == nil })
	}
	for len(again) > 0 {
		n, size := 0, 0
		for ; n < len(again) && s.hasRoom(n, size); n++ {
			size += again[n].size
		}
		s.commit(ctx, again[:n:n])
		again = again[n:]
	}
	s.stopTimeout()
	s.runParked(ctx, func(edit) bool { return true })
}

// runParked runs the parked edits that are due. After a stop it runs none, and their callers get ErrStopped.
func (s *Store) runParked(ctx context.Context, due func(edit) bool) {
	s.pipeline.parked = slices.DeleteFunc(s.pipeline.parked, func(e edit) bool {
		if !due(e) || ctx.Err() != nil {
			return false
		}
		e.done <- s.runEdit(ctx, e)
		return true
	})
}

// resolveFailed answers the failed batches that are in the log, or may be. It returns the calls of the others, which are safe to repeat.
func (s *Store) resolveFailed(ctx context.Context) (again []*call) {
	failed := s.pipeline.failed
	s.pipeline.failed = nil
	var unread error
	if len(failed) > 0 && len(s.doubts) > 0 {
		unread = s.catchUp(ctx)
	}
	for _, d := range failed {
		if d.doubt == nil {
			again = append(again, d.calls...)
			continue
		}
		switch landed, err := d.doubt.outcome(unread); {
		case err != nil:
			s.finish(d, s.finalError(ctx, err))
		case landed:
			s.finish(d, nil)
		default:
			again = append(again, d.calls...)
		}
	}
	return again
}

// valuesAtTip reads the values for an evaluation. Those of flights are not in the log yet. They must stay out of the cache, because
// another server's entries may take their positions.
func (s *Store) valuesAtTip(ctx context.Context, positions []int64) ([][]byte, error) {
	end := s.index.Load().End.Position
	inFlight := func(position int64) bool { return position > end }
	if !slices.ContainsFunc(positions, inFlight) {
		return s.fetch(ctx, positions)
	}
	logged, err := s.fetch(ctx, slices.DeleteFunc(slices.Clone(positions), inFlight))
	if err != nil {
		return nil, err
	}
	values := make([][]byte, len(positions))
	for i, position := range positions {
		if inFlight(position) {
			values[i] = s.pipeline.value(position)
		} else {
			values[i], logged = logged[0], logged[1:]
		}
	}
	return values, nil
}

func (p *pipeline) value(position int64) []byte {
	for _, f := range p.flights {
		if position <= f.tip.End.Position {
			return f.batch.Entries[position-f.base.End.Position-1].Value
		}
	}
	panic(fmt.Sprintf("sqllog: position %d is neither in the log nor in flight", position))
}

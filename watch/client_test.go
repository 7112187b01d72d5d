package watch

import (
	"errors"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// client is a simulated client of a stream. The client checks each response against the requests that it sent.
type client struct {
	sim    *simulation
	stream *Stream

	served  map[int64]*watching // the watchers that the client has requested and not cancelled
	known   map[int64]*watching // the open watchers, according to the responses so far
	answers []answer            // expected answers, in order
	nextID  int64
	lastRev int64 // the highest revision received
	mayFail bool  // the stream may fail, because a read of the log failed
	reading bool

	asked, answered int  // counts of progress requests and of their responses
	progressPending bool // a progress request must still be answered
}

// answer is the expected response to a request.
type answer struct {
	refused  error
	w        *watching // the created watcher
	canceled int64     // for a cancel request: the watcher's id
	least    int64     // the lowest revision that the response may have
}

// watching is a watcher, as its client sees it.
type watching struct {
	Request
	served       *watcher
	from         int64 // the first revision wanted
	next         int   // index in simulation.changes of the first event not received
	upTo         int64 // everything up to this revision has been received
	past         bool  // the start revision was already published when the watcher was created
	refused      bool  // started below the compact revision
	compact      int64 // the compact revision at creation
	prevScrubbed bool  // an event could not be encoded, because its previous value was scrubbed
	ended        bool

	notified bool // got a progress notification at the latest revision

	eagerUntil time.Time // the end of the time in which commits must be reported
	owed       int64     // the last revision that was published in that time
}

func (w *watching) wants(e *mvccpb.Event) bool {
	unwanted := e.Type == mvccpb.Event_PUT && w.NoPut || e.Type == mvccpb.Event_DELETE && w.NoDelete
	return e.Kv.ModRevision >= w.from && !unwanted && w.Range.Contains(string(e.Kv.Key))
}

// missing returns the first event up to rev that the watcher has not received, or nil.
func (w *watching) missing(s *simulation, rev int64) *mvccpb.Event {
	for ; w.next < len(s.changes) && s.changes[w.next].Kv.ModRevision <= rev; w.next++ {
		if w.wants(s.changes[w.next]) {
			return s.changes[w.next]
		}
	}
	return nil
}

func (c *client) step() {
	switch n := c.sim.IntN(100); {
	case n < 35:
		c.watch()
	case n < 45:
		c.cancel()
	case n < 75:
		c.read()
	case n < 88:
		c.requestProgress()
	case n < 98:
		c.stream.Notify()
	case !c.reading:
		c.close()
	}
}

// requestProgress sends a progress request. The client expects the response once all watchers have caught up.
// No response is expected if the client has no watchers, or if a watcher starts at a future revision.
func (c *client) requestProgress() {
	c.stream.RequestProgress()
	c.asked++
	for _, w := range c.served {
		w.eagerUntil = time.Now().Add(eagerFor)
	}
	c.progressPending = c.progressPending || c.watching() && !c.ahead()
}

// ahead reports whether any of the client's watchers starts at a future revision.
func (c *client) ahead() bool {
	for _, w := range c.served {
		if w.Start > c.sim.hub.rev.Load() {
			return true
		}
	}
	return false
}

// watching reports whether the stream has a live watcher on the server's side.
func (c *client) watching() bool {
	for _, w := range c.stream.watchers {
		if !w.ended {
			return true
		}
	}
	return false
}

func progresses(responses []Response) bool {
	return slices.ContainsFunc(responses, func(r Response) bool { return r.ID == NoID && !r.Created })
}

func (c *client) close() {
	c.stream.Close()
	c.sim.clients = slices.DeleteFunc(c.sim.clients, func(o *client) bool { return o == c })
}

// watch requests a watcher that starts at a past revision, the next revision or a future revision.
func (c *client) watch() {
	s := c.sim
	rng := mvcc.NewRange(s.key(), nil)
	switch s.IntN(4) {
	case 0:
		rng = mvcc.NewRange(s.key(), s.key()) // may be empty
	case 1:
		rng = mvcc.NewRange([]byte{0}, []byte{0})
	}
	r := Request{
		Range: rng, ID: max(0, s.Int64N(8)-4), NoPut: s.IntN(5) == 0, NoDelete: s.IntN(5) == 0,
		PrevKV: s.IntN(2) == 0, Fragment: s.IntN(2) == 0, Progress: s.IntN(2) == 0,
	}
	if s.IntN(3) > 0 {
		r.Start = 1 + s.Int64N(s.ix.Rev+1)
	}
	switch s.IntN(8) {
	case 0:
		r.Start = s.ix.Rev + s.Int64N(4)
	case 1:
		r.Start = max(0, s.ix.Compact)
	}
	a, id := answer{least: s.ix.Rev}, r.ID
	if id == 0 {
		for id = c.nextID; c.served[id] != nil; id++ {
			continue
		}
	}
	switch {
	case rng.End != "" && rng.Start >= rng.End:
		a.refused = ErrEmptyRange
	case c.served[id] != nil:
		a.refused = ErrDuplicateID
	default:
		if r.ID == 0 {
			c.nextID = id + 1
		}
		past := r.Start > 0 && r.Start <= s.hub.rev.Load()
		a.w = &watching{Request: r, from: r.Start, refused: past && r.Start < s.ix.Compact, past: past, compact: s.ix.Compact}
		a.w.ID = id
		c.served[id] = a.w
	}
	c.answers = append(c.answers, a)
	c.stream.Watch(r)
	if a.w != nil {
		a.w.served = c.stream.watchers[id]
	}
}

// cancel sends a cancel request for a random watcher id. The watcher might not exist.
func (c *client) cancel() {
	id := c.sim.Int64N(8)
	err := c.stream.Cancel(id)
	if c.served[id] == nil {
		if !errors.Is(err, ErrNotExist) {
			c.fail("Cancel of unknown watcher %d: got %v, want ErrNotExist", id, err)
		}
		return
	}
	if err != nil {
		c.fail("watcher %d cannot be cancelled: %v", id, err)
	}
	delete(c.served, id)
	c.answers = append(c.answers, answer{canceled: id, least: c.sim.hub.rev.Load()})
}

func (c *client) fail(format string, args ...any) {
	c.sim.t.Helper()
	c.sim.t.Fatalf("with %d steps to go: "+format, append([]any{c.sim.steps}, args...)...)
}

// read fetches and checks the stream's responses, and reports whether the stream was ready. Unlike Stream.Next, read does not wait.
func (c *client) read() bool {
	if c.reading {
		return false
	}
	select {
	case <-c.stream.ready:
	default:
		return false
	}
	c.reading = true
	defer func() { c.reading = false }()
	responses, err := c.stream.poll()
	if err != nil {
		if !c.mayFail || !errors.Is(err, errUnreadable) {
			c.fail("unexpected stream error: %v", err)
		}
		c.close()
	}
	// Stop expecting a progress response once one has arrived, or when no watcher is left. Also stop if a watcher starts at a future
	// revision: such a watcher may delay the response, even if the watcher was created after the progress request.
	if progresses(responses) || !c.watching() || c.ahead() {
		c.progressPending = false
	}
	for len(responses) > 0 {
		r := &responses[0]
		if responses = responses[1:]; !c.receive(r) {
			c.sim.coverage["prev_kv gone"]++
			c.sim.step()
			takenBack := progresses(responses)
			responses = c.stream.Compacted(r, responses)
			c.progressPending = c.progressPending || takenBack && c.watching()
		}
	}
	return true
}

// receive checks a response. It returns false if a prev_kv was scrubbed (deleted from the log after a compaction).
func (c *client) receive(r *Response) bool {
	s := c.sim
	s.step()
	if r.Revision > s.ix.Rev {
		c.fail("%+v is ahead of revision %d", r, s.ix.Rev)
	}
	switch {
	case r.Canceled && r.Compact != 0:
		c.receiveCompacted(r)
	case r.Created || r.Canceled:
		c.receiveAnswer(r)
	case len(r.Events) > 0:
		return c.receiveEvents(r)
	default:
		c.receiveProgress(r)
	}
	return true
}

// receiveAnswer checks a response to a create or cancel request. These responses must come in the order of the requests.
func (c *client) receiveAnswer(r *Response) {
	if len(c.answers) == 0 {
		c.fail("unexpected answer %+v", r)
	}
	a := c.answers[0]
	c.answers = c.answers[1:]
	want := Response{ID: a.canceled, Revision: r.Revision, Canceled: true}
	switch {
	case a.refused != nil:
		want.ID, want.Created, want.Reason = NoID, true, a.refused.Error()
		c.sim.coverage["refused"]++
	case a.w != nil:
		want.ID, want.Created, want.Canceled = a.w.ID, true, false
		if a.w.from == 0 {
			a.w.from = r.Revision + 1
		}
		a.w.upTo = a.w.from - 1
		c.known[a.w.ID] = a.w
		c.lastRev = max(c.lastRev, r.Revision)
	default:
		delete(c.known, a.canceled)
		c.sim.coverage["cancelled"]++
	}
	if r.Revision < a.least || !sameAnswer(r, &want) {
		c.fail("got %+v, want %+v at revision %d or later", r, want, a.least)
	}
}

func sameAnswer(a, b *Response) bool {
	return a.ID == b.ID && a.Created == b.Created && a.Canceled == b.Canceled && a.Reason == b.Reason && len(a.Events)+len(b.Events) == 0
}

// receiveCompacted checks a response that cancels a watcher because of a compaction. The watcher must have been too far behind to resume.
func (c *client) receiveCompacted(r *Response) {
	w := c.known[r.ID]
	switch {
	case w == nil || w.ended:
		c.fail("got %+v for an unknown or ended watcher", r)
	case r.Revision != 0 || r.Compact > c.sim.ix.Compact || w.upTo+1 >= r.Compact:
		c.fail("%+v, at compact revision %d; the watcher has everything up to %d", r, c.sim.ix.Compact, w.upTo)
	case !w.prevScrubbed && (w.served.synced || c.sim.roomy && !w.past && !c.sim.reloaded):
		c.fail("%+v cancels a synced watcher", r)
	}
	w.ended = true
	c.sim.coverage["compacted"]++
}

// receiveEvents checks that r has the watcher's next events, and that r does not end in the middle of a revision.
func (c *client) receiveEvents(r *Response) bool {
	s, w := c.sim, c.known[r.ID]
	if w == nil || w.ended || w.refused || r.PrevKV != w.PrevKV || r.Fragment != w.Fragment {
		c.fail("unexpected response %+v for watcher %+v", r, w)
	}
	events, ok := c.decode(r, w)
	if !ok {
		w.prevScrubbed = true
		return false
	}
	for _, got := range events {
		want := w.missing(s, got.Kv.ModRevision)
		if want == nil {
			c.fail("unwanted or repeated event %v for watcher %+v", got, w)
		}
		w.next++
		want = proto.CloneOf(want)
		switch {
		case !w.PrevKV || want.Kv.ModRevision <= w.compact:
			want.PrevKv = nil // prev_kv was not requested, or was compacted before the watch began
		case want.PrevKv != nil && got.PrevKv == nil && want.Kv.ModRevision <= s.ix.Compact:
			want.PrevKv = nil // prev_kv was compacted after the watch began
			s.coverage["no prev_kv"]++
		}
		if !proto.Equal(got, want) {
			c.fail("got event %v, want %v; watcher %+v, compact revision %d", got, want, w, s.ix.Compact)
		}
		if want.PrevKv != nil {
			s.coverage["prev_kv"]++
		}
		s.coverage["events"]++
	}
	last := events[len(events)-1].Kv.ModRevision
	if lacks := w.missing(s, last); lacks != nil || r.Revision < last {
		c.fail("header revision %d, last event at revision %d, missing event %v", r.Revision, last, lacks)
	}
	w.upTo, c.lastRev = max(w.upTo, last), max(c.lastRev, r.Revision)
	return true
}

// decode encodes the events of r as the server does, and then decodes them as a client does.
// The result "ok" is false if a prev_kv was scrubbed.
func (c *client) decode(r *Response, w *watching) (events []*mvccpb.Event, ok bool) {
	s := c.sim
	for _, e := range r.Events {
		s.step()
		var prev func() ([]byte, bool, error)
		if w.PrevKV {
			prev = func() ([]byte, bool, error) { return c.stream.PrevValue(s.t.Context(), e) }
		}
		b, err := e.Encode(prev)
		if IsScrubbed(err) {
			return nil, false
		}
		var m pb.WatchResponse
		if err == nil {
			err = proto.Unmarshal(b, &m)
		}
		if err != nil || len(m.Events) != 1 {
			c.fail("decoded %d events, want 1; error %v", len(m.Events), err)
		}
		events = append(events, m.Events[0])
	}
	return events, true
}

// receiveProgress checks that all events up to the revision of r have arrived.
func (c *client) receiveProgress(r *Response) {
	s := c.sim
	if r.Revision < c.lastRev || r.Revision > s.hub.rev.Load() {
		c.fail("got %+v, want a revision from %d to %d", r, c.lastRev, s.hub.rev.Load())
	}
	c.lastRev = r.Revision
	if r.ID == NoID {
		if c.answered++; c.answered > c.asked {
			c.fail("%+v was not asked for", r)
		}
		for _, w := range c.known {
			c.checkProgress(w, r)
		}
		s.coverage["progress"]++
		return
	}
	w := c.known[r.ID]
	if w == nil || w.ended || !w.Progress {
		c.fail("unrequested progress notification %+v", r)
	}
	c.checkProgress(w, r)
	w.notified = r.Revision == s.ix.Rev
	s.coverage["progress of a watcher"]++
}

func (c *client) checkProgress(w *watching, r *Response) {
	if w.ended {
		return
	}
	if lacks := w.missing(c.sim, r.Revision); lacks != nil || w.Start > r.Revision {
		c.fail("%+v, but %+v has not received %v", r, w, lacks)
	}
	w.upTo = max(w.upTo, r.Revision)
}

// finish requests progress, reads all responses and checks that none is missing.
func (c *client) finish() {
	s := c.sim
	live, ahead := 0, c.ahead()
	for _, w := range c.served {
		if !w.ended {
			live++
		}
	}
	for _, w := range c.known {
		if !w.ended && w.upTo < w.owed {
			c.fail("%+v has not learned of a revision that was published while its stream was eager", w)
		}
	}
	if c.progressPending && live > 0 && !ahead {
		c.fail("the last of %d progress requests got no answer", c.asked)
	}
	before := c.answered
	c.requestProgress()
	s.settle()
	if want := live > 0 && !ahead; want != (c.answered > before) || want && c.lastRev != s.ix.Rev {
		c.fail("%d watchers, one in the future: %v; asked for progress, %d answers at revision %d of %d",
			live, ahead, c.answered-before, c.lastRev, s.ix.Rev)
	}
	if len(c.answers) > 0 || len(c.known) != len(c.served) {
		c.fail("%d answers are missing; got %d watchers, want %d", len(c.answers), len(c.known), len(c.served))
	}
	// Call Notify twice, because the first call skips watchers that recently got events.
	for range 2 {
		c.stream.Notify()
		s.settle()
	}
	for _, w := range c.known {
		if w.Progress && !w.ended && w.Start <= s.ix.Rev && !w.notified {
			c.fail("%+v got no progress notification", w)
		}
		if lacks := w.missing(s, s.ix.Rev); !w.ended && (lacks != nil || w.refused || w.prevScrubbed) {
			c.fail("%+v has not ended, and not received %v", w, lacks)
		}
	}
}

package watch

import (
	"container/list"
	"context"
	"errors"
	"math"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// These are the errors of streams. Clients see them as the reason for a cancellation. So each text that begins with "mvcc:" must be the
// same as in etcd.
var (
	ErrEmptyRange  = errors.New("mvcc: watcher range is empty")
	ErrDuplicateID = errors.New("mvcc: duplicate watch ID provided on the WatchStream")
	ErrNotExist    = errors.New("mvcc: watcher does not exist")
	ErrClosed      = errors.New("watch: stream closed")
)

// NoID is the watch id of a response that belongs to no single watcher: a refused watch request, or progress for the whole stream.
const NoID = -1

// Request describes a watcher.
type Request struct {
	// ID is chosen by the client, or 0 to let the stream choose.
	ID    int64
	Range mvcc.Range
	// Start is the first revision to send. 0 means the next revision.
	Start int64
	// NoPut and NoDelete leave out events of these types.
	NoPut, NoDelete bool
	// PrevKV asks for the previous version with each event. Fragment allows splitting a revision over several messages. Progress asks
	// for progress notifications while the watcher is idle.
	PrevKV, Fragment, Progress bool
	// Guard decides whether the client may watch the range. Optional.
	Guard Guard
}

// Response is a message for the client. It mirrors etcd's WatchResponse.
type Response struct {
	ID       int64
	Revision int64 // for the header
	Created  bool
	Canceled bool
	Reason   string // why the watcher was cancelled
	Compact  int64  // the compact revision, if a compaction cancelled the watcher
	Events   []*Event
	PrevKV   bool // the client wants prev_kv
	Fragment bool // the response may be split into several messages
	Large    bool // Events are a single revision that is too large to be encoded at once: see Parts

	w    *watcher // the watcher that Events are for
	ends *watcher // the watcher that this response cancels, unless the client asked for that
}

// watcher is one watch of a stream.
type watcher struct {
	Request
	stream *Stream

	// Guarded by Hub.mu.
	next  int64    // events below this revision are skipped; a lagging watcher resumes here
	batch []*Event // matching events of the commit being published
	until int64    // the last revision that the client may see; 0: no limit
	slot  int      // see the type watchers
	// notifiable is the watcher's place in Stream.notifiable, or nil.
	notifiable *list.Element

	// Guarded by Stream.mu.
	pending       []*Event // events that wait for Next
	header        int64    // the header revision for past events; see Stream.enqueue
	told          int64    // the highest revision that the client learns from the watcher's events or progress so far
	queued        bool     // the watcher is in Stream.queue
	synced        bool     // false while lagging
	ended         bool     // cancelled by a compaction, by its Guard, or over a damaged value
	notifyPending bool     // a progress notification must still be sent
	active        bool     // events were sent since the last Notify
}

func (w *watcher) keyBytes() int { return len(w.Range.Start) + len(w.Range.End) }

func (w *watcher) wants(e *Event) bool {
	if e.Main < w.next || w.until > 0 && e.Main > w.until {
		return false
	}
	if e.Tombstone() {
		return !w.NoDelete
	}
	return !w.NoPut
}

// Stream holds one client's watchers and their queued responses.
type Stream struct {
	hub     *Hub
	ready   chan struct{} // signals that Next has something to do
	drained chan struct{} // signals that the queue was drained
	taken   atomic.Int64  // size of the events that Next has returned, until it is called again

	// Guarded by Hub.mu.
	notifiable list.List // the watchers that have Request.Progress set
	eager      eagerness

	mu            sync.Mutex
	watchers      map[int64]*watcher
	nextID        int64
	queue         []queued
	bytes         int   // size of the pending events
	prevBytes     int64 // size of the previous values that were due since the last drain
	sent          int64 // the highest revision in a response that confirmed a new watcher or carried events
	starved       bool  // events were not queued because the stream was full
	progress      bool  // the client's progress request is not answered yet
	notifyPending bool  // a progress notification must still be sent to some watcher
	closed        bool
	err           error
}

// NewStream opens a stream. It must be closed.
func (h *Hub) NewStream() *Stream {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.stats.Streams++
	s := &Stream{hub: h, ready: make(chan struct{}, 1), drained: make(chan struct{}, 1), watchers: make(map[int64]*watcher)}
	h.streams[s] = struct{}{}
	if h.broken != nil {
		s.fail(h.broken)
	}
	return s
}

// Watch adds a watcher, and queues a response that confirms or refuses the watcher. This response comes before the watcher's events.
func (s *Stream) Watch(r Request) {
	h := s.hub
	h.mu.Lock()
	defer h.mu.Unlock()
	published := h.rev.Load()
	// Use the store's revision if it is ahead of the hub's. The client may already have read a commit that is not yet published.
	rev := max(published, h.store.Index().Rev)
	var w *watcher
	err := r.permitted(h.store.Index())
	if err == nil {
		w, err = s.register(r, rev)
	}
	if err != nil {
		s.answer(&Response{ID: NoID, Revision: rev, Created: true, Canceled: true, Reason: err.Error()})
		return
	}
	h.stats.Watchers++
	h.stats.KeyBytes += w.keyBytes()
	if r.Progress {
		w.notifiable = s.notifiable.PushBack(w)
	}
	if r.Start > 0 && r.Start <= published {
		w.next = r.Start
		// Cancel the watcher if its start revision is compacted, even if h.recent still has the events.
		if compact := h.store.Index().Compact; r.Start < compact {
			s.compacted(w, compact)
			return
		}
		h.lagging[w] = struct{}{}
		h.wake()
		return
	}
	if w.next = r.Start; r.Start == 0 {
		w.next = rev + 1
	}
	h.synced.add(w)
	s.markSynced(w)
}

func (s *Stream) register(r Request, rev int64) (*watcher, error) {
	if r.Range.End != "" && r.Range.Start >= r.Range.End {
		return nil, ErrEmptyRange
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.closed {
		return nil, ErrClosed
	}
	if r.ID == 0 {
		for s.watchers[s.nextID] != nil {
			s.nextID++
		}
		r.ID = s.nextID
		s.nextID++
	} else if s.watchers[r.ID] != nil {
		return nil, ErrDuplicateID
	}
	w := &watcher{Request: r, stream: s}
	s.watchers[r.ID] = w
	s.sent = max(s.sent, rev)
	s.queue = append(s.queue, queued{answer: &Response{ID: r.ID, Revision: rev, Created: true}})
	s.signal()
	return w, nil
}

// Cancel ends a watcher, drops its pending events and queues a confirmation.
func (s *Stream) Cancel(id int64) error {
	h := s.hub
	h.mu.Lock()
	defer h.mu.Unlock()
	s.mu.Lock()
	w := s.watchers[id]
	if w == nil || s.closed {
		s.mu.Unlock()
		return ErrNotExist
	}
	delete(s.watchers, id)
	s.drop(w)
	s.mu.Unlock()
	h.remove(w)
	s.answer(&Response{ID: id, Revision: h.rev.Load(), Canceled: true})
	return nil
}

// remove takes a watcher out of the hub. h.mu must be held.
func (h *Hub) remove(w *watcher) {
	h.stats.Watchers--
	h.stats.KeyBytes -= w.keyBytes()
	if w.notifiable != nil {
		w.stream.notifiable.Remove(w.notifiable)
	}
	h.detach(w)
}

// Close ends the stream and its watchers.
func (s *Stream) Close() {
	h := s.hub
	h.mu.Lock()
	defer h.mu.Unlock()
	h.stats.Streams--
	delete(h.streams, s)
	s.moveTo(nil)
	s.mu.Lock()
	defer s.mu.Unlock()
	s.closed = true
	for _, w := range s.watchers {
		h.remove(w)
		s.drop(w)
	}
	s.queue = nil
	s.signal()
}

func (s *Stream) markSynced(w *watcher) {
	s.mu.Lock()
	defer s.mu.Unlock()
	w.synced = true
	s.signal()
}

// compacted ends a watcher whose events were compacted. As in etcd, the revision in the response header is 0.
func (s *Stream) compacted(w *watcher, compact int64) {
	s.end(w, &Response{ID: w.ID, Canceled: true, Compact: compact})
}

// end ends a watcher that the client did not cancel, and queues r after the watcher's pending events. As in etcd, the watcher's id
// stays in use.
func (s *Stream) end(w *watcher, r *Response) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if w.ended || s.closed || s.watchers[w.ID] != w {
		return
	}
	w.ended, r.ends = true, w
	s.queue = append(s.queue, queued{answer: r})
	s.signal()
}

// Compacted ends the watcher of r. Call Compacted if r cannot be encoded because a previous value was scrubbed.
//
// The second argument holds the unsent responses that follow r. Compacted returns them without this watcher's events and without any
// progress responses. Both would wrongly tell the client that the events of r were delivered. The stream sends new progress responses
// after the cancellation.
func (s *Stream) Compacted(r *Response, rest []Response) []Response {
	h, w := s.hub, r.w
	h.mu.Lock()
	defer h.mu.Unlock()
	s.mu.Lock()
	known := s.watchers[w.ID] == w // false if w was cancelled, even if a new watcher now has the same id
	rest = s.withdraw(w, rest)
	s.mu.Unlock()
	if known {
		h.detach(w)
		s.compacted(w, h.store.Index().Compact)
	}
	return rest
}

// withdraw takes back all that w was still to get, from the stream and from the unsent responses. The caller must then end w.
// An earlier end of w is taken back too: it came at a later revision, so it would hide the dropped events. s.mu must be held.
func (s *Stream) withdraw(w *watcher, unsent []Response) []Response {
	s.drop(w)
	w.ended = false
	s.queue = slices.DeleteFunc(s.queue, func(q queued) bool { return q.answer != nil && q.answer.ends == w })
	return slices.DeleteFunc(unsent, func(r Response) bool { return r.w == w || r.ends == w || s.retryProgress(r) })
}

func (s *Stream) fail(err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.err = err
	s.signal()
}

// Refuse queues a response that rejects a watch request.
func (s *Stream) Refuse(reason string) {
	s.answer(&Response{ID: NoID, Revision: s.hub.rev.Load(), Created: true, Canceled: true, Reason: reason})
}

// queued is an item of a stream's queue: either a response, or a watcher with pending events.
type queued struct {
	answer *Response
	w      *watcher
}

// enqueue queues either all the given events for w, or none. If the stream has any room, enqueue queues them all, even if that exceeds
// Options.StreamBytes. If the stream is already full, enqueue returns false. Hub.mu must be held. The stream may keep the
// slice, and append to it.
//
// The last argument is the revision for the response header. For past events, pass the hub's current revision, as etcd does. For new
// events, pass 0: the response then has the revision of its last event.
func (s *Stream) enqueue(w *watcher, events []*Event, header int64) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.closed {
		return true
	}
	if s.bytes >= s.hub.opts.StreamBytes {
		s.starved, w.synced = true, false
		return false
	}
	for _, e := range events {
		if s.bytes += e.cost(); w.PrevKV {
			s.prevBytes += int64(e.Prev().Size)
		}
	}
	s.hub.stats.Events += int64(len(events))
	if len(w.pending) == 0 {
		w.pending = events
	} else {
		w.pending = append(w.pending, events...)
	}
	w.header = max(w.header, header)
	w.told = max(w.told, events[len(events)-1].Main)
	if !w.queued {
		w.queued = true
		s.queue = append(s.queue, queued{w: w})
	}
	s.signal()
	return true
}

func (s *Stream) answer(r *Response) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.queue = append(s.queue, queued{answer: r})
	s.signal()
}

// hasRoom reports whether the stream accepts more events. If the stream is full, hasRoom arranges for the next drain to wake Hub.Run.
func (s *Stream) hasRoom() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.starved = s.starved || s.bytes >= s.hub.opts.StreamBytes
	return s.bytes < s.hub.opts.StreamBytes
}

func (s *Stream) pending() (events int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, q := range s.queue {
		if q.w != nil {
			events += len(q.w.pending)
		}
	}
	return events
}

func (s *Stream) unsent() int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return int(min(int64(s.bytes)+s.prevBytes+s.taken.Load(), math.MaxInt))
}

// drop discards a watcher's pending events. s.mu must be held.
func (s *Stream) drop(w *watcher) {
	for _, e := range w.pending {
		s.bytes -= e.cost()
	}
	w.pending, w.queued = nil, false
}

// maxAnswers limits the length of a stream's queue: Stream.Admit blocks while the queue has this many items.
const maxAnswers = 256

// Admit waits until the queue has room for another response. This blocks a client that sends requests but does not read.
func (s *Stream) Admit(ctx context.Context) error {
	for {
		s.mu.Lock()
		full := len(s.queue) >= maxAnswers && !s.closed
		s.mu.Unlock()
		if !full {
			return nil
		}
		select {
		case <-s.drained:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// Next waits until there are responses for the client, and returns all of them in order.
func (s *Stream) Next(ctx context.Context) ([]Response, error) {
	for {
		s.taken.Store(0)
		select {
		case <-s.ready:
		case <-ctx.Done():
			return nil, ctx.Err()
		}
		if responses, err := s.poll(); err != nil || len(responses) > 0 {
			return responses, err
		}
	}
}

// poll is like Next, but does not wait. Progress responses come last, and are built under Hub.mu. While that lock is held, no commit
// is partly published. So the progress revision is neither ahead of the events nor behind them.
func (s *Stream) poll() ([]Response, error) {
	if s.wantsProgress() {
		s.hub.mu.Lock()
		defer s.hub.mu.Unlock()
		out, err := s.drain()
		if err != nil {
			return nil, err
		}
		return s.appendProgress(out, s.hub.rev.Load()), nil
	}
	return s.drain()
}

func (s *Stream) drain() ([]Response, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.err != nil || s.closed {
		return nil, errors.Join(s.err, ErrClosed)
	}
	out := make([]Response, 0, len(s.queue)+1)
	for _, q := range s.queue {
		switch {
		case q.answer != nil:
			out = append(out, *q.answer)
		case q.w.queued:
			w := q.w
			for rest := w.pending; len(rest) > 0; {
				n, large := responseEvents(rest, w.PrevKV)
				r := Response{ID: w.ID, Revision: rest[n-1].Main, Events: rest[:n:n], PrevKV: w.PrevKV, Fragment: w.Fragment, Large: large, w: w}
				if rest = rest[n:]; len(rest) == 0 {
					r.Revision = max(w.header, r.Revision)
				}
				out = append(out, r)
			}
			w.pending, w.header, w.queued, w.active = nil, 0, false, true
			s.sent = max(s.sent, out[len(out)-1].Revision)
		}
	}
	clear(s.queue)
	s.taken.Store(int64(s.bytes) + s.prevBytes)
	s.queue, s.bytes, s.prevBytes = s.queue[:0], 0, 0
	wait.Nudge(s.drained)
	if s.starved {
		s.starved = false
		s.hub.wake()
	}
	return out, nil
}

const (
	// responseBytes is a soft limit on the size of a response. Once a response exceeds the limit, it ends at the next revision boundary.
	responseBytes = 1 << 20
	// largeBytes is the size above which a response is Large. With the default limit for requests, only a delete can reach it.
	largeBytes = 8 << 20
)

// responseEvents returns how many of the events go into the next response. A large revision gets a response of its own, so that a
// failure after some of its parts withdraws no earlier revision.
func responseEvents(events []*Event, prevKV bool) (n int, large bool) {
	size, revision := int64(0), 0 // revision is the index of the first event of e's revision
	for n < len(events) {
		e := events[n]
		if e.Main != events[revision].Main {
			if size > responseBytes {
				break
			}
			revision = n
		}
		if size += e.size(prevKV); size > largeBytes && revision > 0 {
			return revision, false
		}
		n++
	}
	return n, size > largeBytes
}

// signal wakes Next.
func (s *Stream) signal() { wait.Nudge(s.ready) }

package watch

import (
	"context"
	"errors"
	"math"

	"github.com/keelson-io/keelson/internal/base/wait"
)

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

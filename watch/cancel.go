package watch

import (
	"errors"
	"slices"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/damage"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// Guard decides whether a client may watch.
type Guard interface {
	// Permit returns an error if the users and roles in the index forbid the watch. The client gets the error's text as the reason.
	// Permit is called when the watcher is created, and after each change of users or roles.
	Permit(*mvcc.Index) error
}

func (r *Request) permitted(ix *mvcc.Index) error {
	if r.Guard == nil {
		return nil
	}
	return r.Guard.Permit(ix)
}

// denied is a watcher whose client may not watch its range any more.
type denied struct {
	w   *watcher
	why error
}

// Restrict marks the watchers whose clients have lost their permission. These watchers get no events beyond the given revision.
// The next call of Publish or Reloaded ends the marked watchers. If such a watcher is lagging, it ends without catching up.
func (h *Hub) Restrict(ix *mvcc.Index, at int64) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for s := range h.streams {
		s.mu.Lock()
		for _, w := range s.watchers {
			if w.ended {
				continue
			}
			if err := w.permitted(ix); err != nil {
				w.until = at
				h.denied = append(h.denied, denied{w, err})
			}
		}
		s.mu.Unlock()
	}
}

// endDenied ends the watchers that Restrict has marked. h.mu must be held.
func (h *Hub) endDenied() {
	for _, d := range h.denied {
		h.detach(d.w)
		d.w.stream.end(d.w, &Response{ID: d.w.ID, Revision: h.rev.Load(), Canceled: true, Reason: d.why.Error()})
	}
	clear(h.denied)
	h.denied = h.denied[:0]
}

// A watcher that needs a damaged value gets all its events of earlier revisions, and is then cancelled. It gets no event of that revision
// or a later one, so its client never misses an event unawares. Other watchers go on. The header of the cancellation has the last
// revision that the watcher has in full.

// cancelDamaged returns the response that ends w before the given revision.
func cancelDamaged(w *watcher, before int64, bad damage.Value) *Response {
	reason := (&damage.Error{Count: 1, Values: []damage.Value{bad}}).Message()
	return &Response{ID: w.ID, Revision: before - 1, Canceled: true, Reason: reason, ends: w}
}

// below returns the events of the revisions below rev.
func below(events []*Event, rev int64) []*Event {
	if i := slices.IndexFunc(events, func(e *Event) bool { return e.Main >= rev }); i >= 0 {
		return events[:i:i]
	}
	return events
}

// intactPart returns the events before the first revision with a damaged value, and the event with that value, if any.
func (p *part) intactPart(events []*Event) (intact []*Event, bad *Event) {
	if len(p.damaged) == 0 {
		return events, nil
	}
	for _, e := range events {
		if _, damaged := slices.BinarySearch(p.damaged, e.Position); damaged {
			return below(events, e.Main), e
		}
	}
	return events, nil
}

// damagedPrev is the error of Stream.PrevValue if the previous value of an event is damaged.
type damagedPrev struct {
	error
	event *Event
}

func (d damagedPrev) Unwrap() error { return d.error }

// aboutPrev marks an error from reading the previous value of e, if that value is damaged.
func aboutPrev(e *Event, err error) error {
	if errors.Is(err, drivers.ErrCorrupt) {
		return damagedPrev{err, e}
	}
	return err
}

// Damaged ends the watcher of r if err, the error of Encode, is about a damaged previous value. Otherwise it reports false, and does
// nothing.
//
// The second argument holds the unsent responses that follow r. Damaged returns the responses to send instead of r and these: the
// events of r before the damage, the cancellation, and the rest as Compacted leaves it.
func (s *Stream) Damaged(r *Response, rest []Response, err error) ([]Response, bool) {
	bad, ok := errors.AsType[damagedPrev](err)
	if !ok {
		return rest, false
	}
	h, w, e := s.hub, r.w, bad.event
	var first []Response
	if intact := *r; r.Events[0].Main < e.Main {
		intact.Events = below(r.Events, e.Main)
		intact.Revision = intact.Events[len(intact.Events)-1].Main
		first = append(first, intact)
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	s.mu.Lock()
	defer s.mu.Unlock()
	rest = s.withdraw(w, rest)
	if s.watchers[w.ID] == w { // otherwise the client has cancelled w, and gets a confirmation
		h.detach(w)
		w.ended = true
		first = append(first, *cancelDamaged(w, e.Main, damage.Value{Key: e.Key, Revision: e.Prev().Main}))
	}
	return append(first, rest...), true
}

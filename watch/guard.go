package watch

import "github.com/keelson-io/keelson/sqllog/mvcc"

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

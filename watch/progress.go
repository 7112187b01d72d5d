package watch

// RequestProgress asks for a response with the revision that all watchers of the stream have reached. The response is sent after the
// pending events, once no watcher lags. As in etcd, the request is ignored if no watcher exists or any watcher starts in the future.
//
// For a moment after any request, the watchers that have Request.Progress set are also notified of new commits (eager.go).
func (s *Stream) RequestProgress() {
	s.makeEager()
	rev := s.hub.rev.Load()
	s.mu.Lock()
	defer s.mu.Unlock()
	watching := false
	for _, w := range s.watchers {
		if w.Start > rev {
			return
		}
		watching = watching || !w.ended
	}
	if watching {
		s.progress = true
		s.signal()
	}
}

// Notify schedules a progress notification for each watcher that has Request.Progress set and got no events since the last call.
func (s *Stream) Notify() {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, w := range s.watchers {
		if w.Progress && !w.ended {
			w.notifyPending = w.notifyPending || !w.active
			w.active = false
			s.notifyPending = s.notifyPending || w.notifyPending
		}
	}
	s.signal()
}

func (s *Stream) wantsProgress() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.progress || s.notifyPending
}

// appendProgress appends the progress responses that can be sent at rev, the hub's revision. Hub.mu must be held.
func (s *Stream) appendProgress(out []Response, rev int64) []Response {
	s.mu.Lock()
	defer s.mu.Unlock()
	if rev < s.sent {
		// The client has already seen a revision above rev, and progress must not go back. So wait for the next Publish.
		s.hub.awaitingCommit = append(s.hub.awaitingCommit, s)
		return out
	}
	if s.notifyPending {
		out = s.appendNotifications(out, rev)
	}
	if !s.progress {
		return out
	}
	watching := false
	for _, w := range s.watchers {
		if !w.ended && !w.upToDate(rev) {
			return out
		}
		watching = watching || !w.ended
	}
	s.progress = false
	if !watching {
		return out
	}
	for _, w := range s.watchers {
		w.told = rev
	}
	return append(out, Response{ID: NoID, Revision: rev})
}

// appendNotifications is the part of appendProgress for single watchers.
func (s *Stream) appendNotifications(out []Response, rev int64) []Response {
	s.notifyPending = false
	for place := s.notifiable.Front(); place != nil; place = place.Next() {
		switch w := place.Value.(*watcher); {
		case w.ended || !w.notifyPending:
		case w.upToDate(rev):
			w.notifyPending, w.told = false, rev
			out = append(out, Response{ID: w.ID, Revision: rev})
		default:
			s.notifyPending = true
		}
	}
	return out
}

// upToDate reports whether progress at rev, the hub's revision, is true for w once its stream is drained.
func (w *watcher) upToDate(rev int64) bool { return w.synced && w.Start <= rev }

// retryProgress reports whether r is a progress response, and if so schedules a new one. s.mu must be held.
func (s *Stream) retryProgress(r Response) bool {
	if r.Created || r.Canceled || len(r.Events) > 0 {
		return false
	}
	if r.ID == NoID {
		s.progress = true
	} else if w := s.watchers[r.ID]; w != nil && w.Progress && !w.ended {
		w.notifyPending, s.notifyPending = true, true
	}
	s.signal()
	return true
}

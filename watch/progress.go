package watch

import (
	"container/heap"
	"container/list"
	"context"
	"slices"
	"time"

	"github.com/keelson-io/keelson/internal/base/contain"
)

// RequestProgress asks for a response with the revision that all watchers of the stream have reached. The response is sent after the
// pending events, once no watcher lags. As in etcd, the request is ignored if no watcher exists or any watcher starts in the future.
//
// For a moment after any request, the watchers that have Request.Progress set are also notified of new commits.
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

// Eager progress
//
// For a consistent read, kube-apiserver learns the store's revision, and waits until its watch of the resource has reached that revision.
// If the last write went to another resource, only progress ends the wait. kube-apiserver asks for progress at most once in 100 ms for
// each resource. So a stream that has asked stays eager for that time, and its watchers are notified of commits without a request.
//
// A stream is eager for 110 ms after each progress request. If a revision is published while it is eager, each watcher that it had at the
// request learns of that revision or a later one, by an event or by progress. No further request or commit is needed for that. This needs
// Request.Progress: without it, a watcher gets only the responses to requests.
//
// Commits trigger the notifications, and reads do not, because the read may go to another server than the watch.
//
// Most notifications find nobody waiting, and each costs both processes a wakeup. So two things limit them. A stream that asks rarely has
// few readers, and gets a pause before each notification. And the streams of a hub take turns, at about 1,000 notifications a second.
// These limits delay a notification, or merge it with a later one. A hub without an eager stream does none of this work.
//
// A commit moves an eager stream from idle to turns, and the end of its turn moves it back. If its turn comes too early, it waits in paused.
// So a commit visits only the streams that have asked or were served since the last one, and those whose turn has come.
//
// Eager progress only sets watcher.notifyPending. Stream.appendProgress builds the responses, as it does for all progress.

const (
	// eagerFor is kube-apiserver's pause between two progress requests, and a margin for its timer.
	eagerFor = 110 * time.Millisecond
	// A stream whose requests are at most askedOften apart gets no pause. Beyond that, the pause is a quarter of the excess.
	askedOften   = 150 * time.Millisecond
	longestPause = eagerFor / 2
	// eagerSpacing and eagerBurst bound the notifications of a hub: one for each eagerSpacing, of which eagerBurst can be saved up.
	eagerSpacing = time.Millisecond
	eagerBurst   = 64
	// checkSpacing is charged for a watcher that needs no notification.
	checkSpacing = eagerSpacing / 100
)

// eagerStreams is the hub's part of eager progress. Hub.mu guards it.
type eagerStreams struct {
	idle   list.List     // the streams that wait for a commit; their eagerness may have ended
	turns  list.List     // the streams that are owed a revision, in the order in which they are served
	paused pausedStreams // the streams that are owed a revision after their pause
	paid   time.Time     // the time up to which the notifications so far have used the rate
	timer  *time.Timer   // runs while a stream is owed a revision; only its channel may be used without Hub.mu
}

func (e *eagerStreams) count() int { return e.idle.Len() + e.turns.Len() + len(e.paused) }

// pausedStreams is a heap. The stream whose pause ends next is first.
type pausedStreams []*Stream

func (p pausedStreams) Len() int { return len(p) }

func (p pausedStreams) Less(i, j int) bool { return p[i].eager.resumes().Before(p[j].eager.resumes()) }

func (p pausedStreams) Swap(i, j int) {
	p[i], p[j] = p[j], p[i]
	p[i].eager.slot, p[j].eager.slot = i, j
}

func (p *pausedStreams) Push(x any) {
	s := x.(*Stream)
	s.eager.paused, s.eager.slot = true, len(*p)
	*p = append(*p, s)
}

func (p *pausedStreams) Pop() any {
	last := len(*p) - 1
	s := (*p)[last]
	s.eager.paused = false
	*p = slices.Delete(*p, last, last+1)
	return s
}

func stoppedTimer() *time.Timer {
	timer := time.NewTimer(eagerFor)
	timer.Stop()
	return timer
}

// eagerness is a stream's part of eager progress. Hub.mu guards it.
type eagerness struct {
	in     *list.List // eagerStreams.idle, eagerStreams.turns or nil
	place  *list.Element
	paused bool // whether it is in eagerStreams.paused instead
	slot   int  // its index there

	asked     time.Time     // the time of the last request
	lastPause time.Duration // the pause for the last interval between requests alone
	pause     time.Duration // the least time from a request or a notification to the next notification
	served    time.Time     // the time of the last request or notification

	// A pass looks at each watcher of Stream.notifiable once. It takes several turns if there are many.
	left    int       // how many watchers the pass has still to look at
	passRev int64     // the hub's revision when the pass began
	passAt  time.Time // when it began
}

func (e *eagerness) lastsAt(t time.Time) bool { return t.Sub(e.asked) <= eagerFor }

// resumes returns the end of the pause.
func (e *eagerness) resumes() time.Time { return e.served.Add(e.pause) }

// moveTo puts s at the end of a list of eagerStreams. With nil, s is no longer eager. Hub.mu must be held.
func (s *Stream) moveTo(l *list.List) {
	e := &s.eager
	if e.in != nil {
		e.in.Remove(e.place)
	} else if e.paused {
		heap.Remove(&s.hub.eager.paused, e.slot)
	}
	e.in, e.place = l, nil
	if l != nil {
		e.place = l.PushBack(s)
	}
}

// makeEager begins or extends the eagerness of s.
func (s *Stream) makeEager() {
	s.hub.mu.Lock()
	defer s.hub.mu.Unlock()
	if s.notifiable.Len() == 0 {
		return
	}
	e, now := &s.eager, time.Now()
	if e.asked.IsZero() {
		e.lastPause = longestPause
	}
	pause := min(max(now.Sub(e.asked)-askedOften, 0)/4, longestPause)
	e.pause = (pause + e.lastPause) / 2 // one interval is often short or long by chance
	e.asked, e.served, e.lastPause = now, now, pause
	if e.paused {
		heap.Fix(&s.hub.eager.paused, e.slot)
		s.hub.eager.setTimer(now)
	} else if e.in == nil {
		s.moveTo(&s.hub.eager.idle)
	}
}

// advance publishes a revision, and notifies the eager streams. h.mu must be held.
func (h *Hub) advance(rev int64) {
	was := h.rev.Swap(rev)
	h.endDenied()
	e := &h.eager
	if rev == was || e.count() == 0 {
		return
	}
	now := time.Now()
	for e.idle.Len() > 0 {
		if s := e.idle.Front().Value.(*Stream); s.eager.lastsAt(now) {
			s.moveTo(&e.turns)
		} else {
			s.moveTo(nil)
		}
	}
	h.serveTurns(now)
}

// serveTurns notifies as many streams as the limits allow, and sets the timer for the others. h.mu must be held.
func (h *Hub) serveTurns(now time.Time) {
	e := &h.eager
	if saved := now.Add(-eagerBurst * eagerSpacing); e.paid.Before(saved) {
		e.paid = saved
	}
	for len(e.paused) > 0 && !e.paused[0].eager.resumes().After(now) {
		e.paused[0].moveTo(&e.turns)
	}
	for e.turns.Len() > 0 && !e.paid.After(now) {
		s := e.turns.Front().Value.(*Stream)
		if s.eager.resumes().After(now) { // it has just asked, or was just served
			s.moveTo(nil)
			heap.Push(&e.paused, s)
			continue
		}
		e.paid = e.paid.Add(s.takeTurn(now))
	}
	e.setTimer(now)
}

// setTimer sets the timer to the next turn, if a stream waits for one.
func (e *eagerStreams) setTimer(now time.Time) {
	if e.turns.Len() > 0 {
		e.timer.Reset(e.paid.Sub(now))
	} else if len(e.paused) > 0 {
		e.timer.Reset(e.paused[0].eager.resumes().Sub(now))
	}
}

// takeTurn schedules a notification for the watchers that will not learn of the hub's revision otherwise, and returns its share of the rate.
// It looks at no more than eagerBurst watchers, so that one stream cannot hold up the others. Hub.mu must be held.
func (s *Stream) takeTurn(now time.Time) (price time.Duration) {
	h, e := s.hub, &s.eager
	rev := h.rev.Load()
	if e.left == 0 {
		e.left, e.passRev, e.passAt = s.notifiable.Len(), rev, now
	}
	e.left = min(e.left, s.notifiable.Len()) // watchers may have been cancelled
	s.mu.Lock()
	defer s.mu.Unlock()
	for range min(e.left, eagerBurst) {
		e.left--
		w := s.notifiable.Front().Value.(*watcher)
		s.notifiable.MoveToBack(w.notifiable)
		if w.ended || w.told >= rev || w.Start > rev {
			price += checkSpacing
			continue
		}
		w.told, w.notifyPending, s.notifyPending = rev, true, true
		s.signal()
		e.served = now
		price += eagerSpacing
	}
	missed := rev > e.passRev && e.lastsAt(e.passAt) // the first watchers of the pass may lack a revision that they are owed
	if e.left > 0 || missed {
		s.moveTo(&h.eager.turns)
	} else {
		s.moveTo(&h.eager.idle)
	}
	return price
}

// pace serves the turns that had to wait, until ctx ends. It has a goroutine of its own, because a catch-up can take long.
func (h *Hub) pace(ctx context.Context) {
	defer contain.Catch(ctx)
	for {
		select {
		case <-ctx.Done():
			return
		case <-h.eager.timer.C:
			h.resumeTurns()
		}
	}
}

func (h *Hub) resumeTurns() {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.serveTurns(time.Now())
}

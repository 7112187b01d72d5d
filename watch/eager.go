package watch

import (
	"context"
	"slices"
	"time"

	"github.com/keelson-io/keelson/internal/base/contain"
)

// Eager progress (WA8 and WA9)
//
// For a consistent read, kube-apiserver learns the store's revision, and waits until its watch of the resource has reached that revision.
// If the last write went to another resource, only progress ends the wait. kube-apiserver asks for progress at most once in 100 ms for
// each resource. So a stream that has asked stays eager for that time, and its watchers are notified of commits without a request.
//
// Commits trigger the notifications, and reads do not, because the read may go to another server than the watch.
//
// Eager progress only sets watcher.notifyPending. Stream.appendProgress builds the responses, as it does for all progress.

const (
	// eagerFor is kube-apiserver's pause between two progress requests, and a margin for its timer.
	eagerFor = 110 * time.Millisecond
	// eagerSpacing and eagerBurst bound the notifications of a hub: one for each eagerSpacing, of which eagerBurst can be saved up.
	eagerSpacing = time.Millisecond
	eagerBurst   = 64
	// watchersPerNotification is how many watchers can be checked for the price of one notification.
	watchersPerNotification = 100
)

// eagerStreams is the hub's part of eager progress. Hub.mu guards it.
type eagerStreams struct {
	all   []*Stream   // the streams that were eager at the last commit, or have become so since
	turns []*Stream   // the streams that are owed a revision, in the order in which they are served
	paid  time.Time   // the time up to which the notifications so far have used the rate
	timer *time.Timer // runs while turns is not empty; only its channel may be used without Hub.mu
}

func newEagerStreams() eagerStreams {
	timer := time.NewTimer(eagerFor)
	timer.Stop()
	return eagerStreams{timer: timer}
}

// eagerness is a stream's part of eager progress. Hub.mu guards it.
type eagerness struct {
	until   time.Time // zero if the stream is not in eagerStreams.all
	owed    int64     // the last revision that was published while the stream was eager
	hasTurn bool      // the stream is in eagerStreams.turns
}

// makeEager begins or extends the eagerness of s. h.mu must be held.
func (h *Hub) makeEager(s *Stream) {
	if s.eager.until.IsZero() {
		h.eager.all = append(h.eager.all, s)
	}
	s.eager.until = time.Now().Add(eagerFor)
}

// advance publishes a revision (WA3), and notifies the eager streams. h.mu must be held.
func (h *Hub) advance(rev int64) {
	was := h.rev.Swap(rev)
	h.endDenied()
	e := &h.eager
	if rev == was || len(e.all) == 0 {
		return
	}
	now, timerRuns := time.Now(), len(e.turns) > 0
	e.all = slices.DeleteFunc(e.all, func(s *Stream) bool {
		if now.After(s.eager.until) {
			s.eager.until = time.Time{}
			return true
		}
		if s.eager.owed = rev; !s.eager.hasTurn {
			s.eager.hasTurn = true
			e.turns = append(e.turns, s)
		}
		return false
	})
	if !timerRuns {
		h.serveTurns(now)
	}
}

// serveTurns notifies as many streams as the rate allows, and sets the timer for the others. h.mu must be held.
func (h *Hub) serveTurns(now time.Time) {
	e := &h.eager
	if saved := now.Add(-eagerBurst * eagerSpacing); e.paid.Before(saved) {
		e.paid = saved
	}
	for len(e.turns) > 0 && e.paid.Before(now) {
		s := e.turns[0]
		e.turns[0], e.turns = nil, e.turns[1:]
		price, done := s.notifyBelow(s.eager.owed)
		e.paid = e.paid.Add(time.Duration(price) * eagerSpacing)
		if s.eager.hasTurn = !done; !done {
			e.turns = append(e.turns, s)
		}
	}
	if len(e.turns) > 0 {
		e.timer.Reset(e.paid.Sub(now) + eagerSpacing)
	}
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

// notifyBelow schedules a notification for the watchers that want one, and will not learn of rev otherwise. It stops after eagerBurst
// watchers, so that one stream cannot hold up the others. The price is counted in notifications.
func (s *Stream) notifyBelow(rev int64) (price int, done bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.closed {
		return 0, true
	}
	notified := 0
	for _, w := range s.watchers {
		if !w.Progress || w.ended || w.told >= rev || w.Start > rev {
			continue
		}
		w.told, w.notifyPending, s.notifyPending = rev, true, true
		if notified++; notified == eagerBurst {
			break
		}
	}
	if notified > 0 {
		s.signal()
	}
	return max(notified, 1+len(s.watchers)/watchersPerNotification), notified < eagerBurst
}

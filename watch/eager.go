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
// Most notifications find nobody waiting, and each costs both processes a wakeup. So two things limit them. A stream that asks rarely has
// few readers, and gets a pause after each notification. And the streams of a hub take turns at one rate.
//
// Eager progress only sets watcher.notifyPending. Stream.appendProgress builds the responses, as it does for all progress.

const (
	// eagerFor is kube-apiserver's pause between two progress requests, and a margin for its timer.
	eagerFor = 110 * time.Millisecond
	// A stream whose requests are at most askedOften apart gets no pause. The pause grows to longestPause at askedRarely.
	askedOften   = 150 * time.Millisecond
	askedRarely  = askedOften + 4*longestPause
	longestPause = eagerFor / 2
	// eagerSpacing and eagerBurst bound the notifications of a hub: one for each eagerSpacing, of which eagerBurst can be saved up.
	eagerSpacing = time.Millisecond
	eagerBurst   = 64
	// checkSpacing is charged for each watcher that a turn looks at, so that the bound covers all the work.
	checkSpacing = eagerSpacing / 100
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
	asked   time.Time     // the time of the last request
	rarity  time.Duration // how much later than askedOften that request came, up to askedRarely
	pause   time.Duration // the least time between two notifications
	served  time.Time     // the time of the last notification
	owed    int64         // the last revision that was published while the stream was eager
	listed  bool          // the stream is in eagerStreams.all
	hasTurn bool          // the stream is in eagerStreams.turns
}

// makeEager begins or extends the eagerness of s. h.mu must be held.
func (h *Hub) makeEager(s *Stream) {
	e, now := &s.eager, time.Now()
	rarity := min(max(now.Sub(e.asked), askedOften), askedRarely) - askedOften
	mean := (rarity + e.rarity) / 2 // one interval is often short or long by chance
	e.asked, e.rarity, e.pause = now, rarity, mean/((askedRarely-askedOften)/longestPause)
	if !e.listed {
		e.listed = true
		h.eager.all = append(h.eager.all, s)
	}
}

// forgetEager drops a closed stream. On an idle store no commit would do that. h.mu must be held.
func (h *Hub) forgetEager(s *Stream) {
	if s.eager.listed {
		h.eager.all = slices.DeleteFunc(h.eager.all, func(other *Stream) bool { return other == s })
	}
}

// advance publishes a revision (WA3), and notifies the eager streams. h.mu must be held.
func (h *Hub) advance(rev int64) {
	was := h.rev.Swap(rev)
	h.endDenied()
	e := &h.eager
	if rev == was || len(e.all) == 0 {
		return
	}
	now := time.Now()
	e.all = slices.DeleteFunc(e.all, func(s *Stream) bool {
		if now.Sub(s.eager.asked) > eagerFor {
			s.eager.listed = false
			return true
		}
		if s.eager.owed = rev; !s.eager.hasTurn {
			s.eager.hasTurn = true
			e.turns = append(e.turns, s)
		}
		return false
	})
	h.serveTurns(now)
}

// serveTurns notifies as many streams as the limits allow, and sets the timer for the others. h.mu must be held.
func (h *Hub) serveTurns(now time.Time) {
	e := &h.eager
	if saved := now.Add(-eagerBurst * eagerSpacing); e.paid.Before(saved) {
		e.paid = saved
	}
	wait := longestPause
	for i := 0; i < len(e.turns); {
		s := e.turns[i]
		if e.paid.After(now) {
			wait = e.paid.Sub(now)
			break
		}
		if left := s.eager.pause - now.Sub(s.eager.served); left > 0 {
			wait = min(wait, left)
			i++
			continue
		}
		copy(e.turns[1:], e.turns[:i]) // few streams have a pause, but many may follow
		e.turns[0], e.turns = nil, e.turns[1:]
		checked, notified := s.notifyBelow(s.eager.owed)
		e.paid = e.paid.Add(time.Duration(notified)*eagerSpacing + time.Duration(checked)*checkSpacing)
		if notified > 0 {
			s.eager.served = now
		}
		if s.eager.hasTurn = notified == eagerBurst; s.eager.hasTurn {
			e.turns = append(e.turns, s)
		}
	}
	if len(e.turns) > 0 {
		e.timer.Reset(wait)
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
// of them, so that one stream cannot hold up the others.
func (s *Stream) notifyBelow(rev int64) (checked, notified int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, w := range s.watchers {
		if s.closed || notified == eagerBurst {
			break
		}
		if checked++; w.Progress && !w.ended && w.told < rev && w.Start <= rev {
			w.told, w.notifyPending, s.notifyPending = rev, true, true
			notified++
			s.signal()
		}
	}
	return checked, notified
}

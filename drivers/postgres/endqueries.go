package postgres

import (
	"sync"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/contain"
)

// endQueries lets concurrent calls of ReadIndex share queries. A caller always waits for a query that has not begun yet.
//
// One connection runs one query after another. If the database is far away, further queries overlap with those. Each of them borrows a
// free place of Log.reading, and from the third on they are spread over a round trip.
type endQueries struct {
	mu       sync.Mutex
	next     *endQuery
	running  bool // the first connection is in use
	borrowed int
	began    time.Time // the start of the last query
	paused   bool      // a timer will call overlap
}

// endQuery is one query whose result several callers share.
type endQuery struct {
	done   chan struct{}
	bounds drivers.Bounds
	err    error
}

// join returns the next shared query, which has not started yet.
func (q *endQueries) join(l *Log) *endQuery {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.next != nil {
		return q.next
	}
	joined := &endQuery{done: make(chan struct{})}
	q.next = joined
	if q.running {
		q.overlap(l)
	} else {
		q.running = true
		l.calls.Go(func() { q.run(l) }) // cannot race with Close's Wait, because the caller is still counted in l.calls
	}
	return joined
}

// take returns the next query, or nil. The caller holds q.mu.
func (q *endQueries) take() *endQuery {
	now := q.next
	q.next = nil
	q.began = time.Now()
	return now
}

// run executes one shared query after another, until no caller is waiting.
func (q *endQueries) run(l *Log) {
	for {
		q.mu.Lock()
		now := q.take()
		q.running = now != nil
		q.mu.Unlock()
		if now == nil {
			return
		}
		now.run(l)
	}
}

// overlap starts the next query beside the running ones, if it can. Otherwise endQueries.run takes it. The caller holds q.mu.
func (q *endQueries) overlap(l *Log) {
	window := l.pace.Reads()
	depth := min(window.Depth, cap(l.reading)) // one place stays for values
	if l.db != nil {
		depth = min(depth, cap(l.tenancy.places[laneQuick]))
	}
	if q.next == nil || q.paused || 1+q.borrowed >= depth || l.frozen != nil || l.unresolved.Load() != 0 {
		return
	}
	if left := max(window.Gap, l.pace.Distance()/time.Duration(depth)) - time.Since(q.began); left > 0 && q.borrowed > 0 {
		q.paused = true
		time.AfterFunc(left, func() {
			q.mu.Lock()
			defer q.mu.Unlock()
			q.paused = false
			q.overlap(l)
		})
		return
	}
	select {
	case l.reading <- struct{}{}:
	default:
		return
	}
	q.borrowed++
	now := q.take()
	l.calls.Go(func() { // endQueries.run is counted in l.calls while a query waits
		now.run(l)
		q.mu.Lock()
		defer q.mu.Unlock()
		<-l.reading
		q.borrowed--
		q.overlap(l)
	})
}

func (q *endQuery) run(l *Log) {
	ctx := l.guard()
	q.err = contain.Call(ctx, func() (err error) {
		q.bounds, err = l.readBounds(ctx)
		return err
	})
	close(q.done)
}

package postgres

import (
	"sync"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/contain"
)

// flights lets concurrent calls of ReadIndex share queries. A caller always waits for a query that has not begun yet.
//
// One connection runs one query after another. If the database is far away, further queries overlap with those. Each of them borrows a
// free place of Log.reading, and from the third on they are spread over a round trip.
type flights struct {
	mu       sync.Mutex
	next     *flight
	running  bool // the first connection is in use
	borrowed int
	began    time.Time // the start of the last query
	paused   bool      // a timer will call overlap
}

// flight is one query whose result several callers share.
type flight struct {
	done   chan struct{}
	bounds drivers.Bounds
	err    error
}

// join returns the next shared query, which has not started yet.
func (f *flights) join(l *Log) *flight {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.next != nil {
		return f.next
	}
	joined := &flight{done: make(chan struct{})}
	f.next = joined
	if f.running {
		f.overlap(l)
	} else {
		f.running = true
		l.calls.Go(func() { f.run(l) }) // cannot race with Close's Wait, because the caller is still counted in l.calls
	}
	return joined
}

// take returns the next query, or nil. The caller holds f.mu.
func (f *flights) take() *flight {
	now := f.next
	f.next = nil
	f.began = time.Now()
	return now
}

// run executes one shared query after another, until no caller is waiting.
func (f *flights) run(l *Log) {
	for {
		f.mu.Lock()
		now := f.take()
		f.running = now != nil
		f.mu.Unlock()
		if now == nil {
			return
		}
		now.query(l)
	}
}

// overlap starts the next query beside the running ones, if it can. Otherwise flights.run takes it. The caller holds f.mu.
func (f *flights) overlap(l *Log) {
	window := l.pace.Reads()
	depth := min(window.Depth, cap(l.reading)) // one place stays for values
	if l.db != nil {
		depth = min(depth, cap(l.tenancy.places[laneQuick]))
	}
	if f.next == nil || f.paused || 1+f.borrowed >= depth || l.frozen != nil || l.unresolved.Load() != 0 {
		return
	}
	if left := max(window.Gap, l.pace.Distance()/time.Duration(depth)) - time.Since(f.began); left > 0 && f.borrowed > 0 {
		f.paused = true
		time.AfterFunc(left, func() {
			f.mu.Lock()
			defer f.mu.Unlock()
			f.paused = false
			f.overlap(l)
		})
		return
	}
	select {
	case l.reading <- struct{}{}:
	default:
		return
	}
	f.borrowed++
	now := f.take()
	l.calls.Go(func() { // flights.run is counted in l.calls while a query waits
		now.query(l)
		f.mu.Lock()
		defer f.mu.Unlock()
		<-l.reading
		f.borrowed--
		f.overlap(l)
	})
}

func (f *flight) query(l *Log) {
	ctx := l.guard()
	f.err = contain.Call(ctx, func() (err error) {
		f.bounds, err = l.readBounds(ctx)
		return err
	})
	close(f.done)
}

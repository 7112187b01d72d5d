package sqllog

import (
	"context"
	"slices"
	"sync"
)

// arrivals holds the callers of Await that still wait for their log position.
type arrivals struct {
	mu      sync.Mutex
	waiters []arrival
}

type arrival struct {
	position int64
	reached  chan struct{}
}

// arrived is called by the commit loop when the index reaches a position. It wakes the callers that wait for that
// position or an earlier one.
func (a *arrivals) arrived(position int64) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.waiters = slices.DeleteFunc(a.waiters, func(w arrival) bool {
		if w.position <= position {
			close(w.reached)
		}
		return w.position <= position
	})
}

// Await waits until the index reaches a log position. It asks no other server. It returns ErrStalled if this server is stalled, for
// example by a hanging disk (drivers.Replica.Halted).
func (s *Store) Await(ctx context.Context, position int64) error {
	a := &s.arrivals
	a.mu.Lock()
	if s.index.Load().End.Position >= position {
		a.mu.Unlock()
		return nil
	}
	reached := make(chan struct{})
	a.waiters = append(a.waiters, arrival{position, reached})
	a.mu.Unlock()
	var err error
	select {
	case <-reached:
		return nil
	case <-s.stopped:
		return ErrStopped
	case <-s.stalled():
		err = ErrStalled
	case <-ctx.Done():
		err = ctx.Err()
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	a.waiters = slices.DeleteFunc(a.waiters, func(w arrival) bool { return w.reached == reached })
	return err
}

package sqllog

import (
	"context"
	"sync/atomic"

	"github.com/keelson-io/keelson/internal/base/wait"
)

// runningReads lets Prune wait for running reads, which may still need the entries that Prune is about to delete. Readers take no
// lock. There are two epochs, and a reader is counted in the epoch in which it entered. runningReads.pass switches epochs, and
// waits until the old epoch has no readers.
type runningReads struct {
	mu      wait.Mutex // serializes calls of runningReads.pass
	epoch   atomic.Uint32
	readers [2]atomic.Int64
	drained atomic.Pointer[chan struct{}]
}

// ticket says in which of the two epochs a reader is counted: 1 or 2. Zero means that the reader is not counted.
type ticket uint32

func (r *runningReads) enter() ticket {
	for {
		e := r.epoch.Load()
		t := ticket(e&1) + 1
		r.readers[t-1].Add(1)
		if r.epoch.Load() == e {
			return t
		}
		r.leave(t)
	}
}

func (r *runningReads) leave(t ticket) {
	if t == 0 || r.readers[t-1].Add(-1) > 0 {
		return
	}
	if c := r.drained.Load(); c != nil {
		select {
		case *c <- struct{}{}:
		default:
		}
	}
}

// pass waits until every reader that entered before the call has left, or ctx ends.
func (r *runningReads) pass(ctx context.Context) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	c := make(chan struct{}, 1)
	r.drained.Store(&c)
	defer r.drained.Store(nil)
	// The two counters are used alternately. If an earlier call was cancelled, the next epoch's counter may still count old readers.
	// Wait for those readers before switching.
	if err := r.drain(ctx, c, (r.epoch.Load()+1)&1); err != nil {
		return err
	}
	old := r.epoch.Add(1) - 1
	return r.drain(ctx, c, old&1)
}

func (r *runningReads) drain(ctx context.Context, c chan struct{}, epoch uint32) error {
	for r.readers[epoch].Load() > 0 {
		select {
		case <-c:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	return nil
}

package sqllog

import (
	"context"
	"sync/atomic"

	"github.com/keelson-io/keelson/internal/base/wait"
)

// fence lets Prune wait for running reads, which may still need the entries that Prune is about to delete. Readers take no
// lock. There are two epochs, and a reader is counted in the epoch in which it entered. fence.pass switches epochs, and
// waits until the old epoch has no readers.
type fence struct {
	mu      wait.Mutex // serializes calls of fence.pass
	epoch   atomic.Uint32
	readers [2]atomic.Int64
	drained atomic.Pointer[chan struct{}]
}

// ticket says in which of the two epochs a reader is counted: 1 or 2. Zero means that the reader has not entered the fence.
type ticket uint32

func (f *fence) enter() ticket {
	for {
		e := f.epoch.Load()
		t := ticket(e&1) + 1
		f.readers[t-1].Add(1)
		if f.epoch.Load() == e {
			return t
		}
		f.leave(t)
	}
}

func (f *fence) leave(t ticket) {
	if t == 0 || f.readers[t-1].Add(-1) > 0 {
		return
	}
	if c := f.drained.Load(); c != nil {
		select {
		case *c <- struct{}{}:
		default:
		}
	}
}

// pass waits until every reader that entered before the call has left, or ctx ends.
func (f *fence) pass(ctx context.Context) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	c := make(chan struct{}, 1)
	f.drained.Store(&c)
	defer f.drained.Store(nil)
	// The two counters are used alternately. If an earlier call was cancelled, the next epoch's counter may still count old readers.
	// Wait for those readers before switching.
	if err := f.drain(ctx, c, (f.epoch.Load()+1)&1); err != nil {
		return err
	}
	old := f.epoch.Add(1) - 1
	return f.drain(ctx, c, old&1)
}

func (f *fence) drain(ctx context.Context, c chan struct{}, epoch uint32) error {
	for f.readers[epoch].Load() > 0 {
		select {
		case <-c:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	return nil
}

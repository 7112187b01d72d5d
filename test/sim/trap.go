package sim

import (
	"sync/atomic"
	"time"
)

// A trap lets a fault strike within one of a server's next steps, on the server's own goroutine. A later fault displaces an earlier one.
type trap[Step any] struct{ set atomic.Pointer[func(Step)] }

// pass is called within each step.
func (t *trap[Step]) pass(step Step) {
	if f := t.set.Load(); f != nil {
		(*f)(step)
	}
}

// spring calls strike within the nth step that counts, and waits for it. It returns false if that step does not come in time.
func (t *trap[Step]) spring(nth int, patience time.Duration, counts func(Step) bool, strike func(Step)) bool {
	var left atomic.Int64
	left.Store(int64(nth))
	struck := make(chan struct{})
	f := func(step Step) {
		if counts(step) && left.Add(-1) == 0 {
			strike(step)
			close(struck)
		}
	}
	t.set.Store(&f)
	defer t.set.CompareAndSwap(&f, nil)
	select {
	case <-struck:
	case <-time.After(patience):
		if left.Swap(0) > 0 {
			return false
		}
		<-struck
	}
	return true
}

package wait

import "sync/atomic"

// Signal broadcasts changes of some state. It is safe for concurrent use, and must not be copied. The zero value is ready.
//
// To see every change, call Next, then check the state, and then wait on the channel.
type Signal struct {
	ch atomic.Pointer[chan struct{}] // nil until Next is called
}

// Next returns a channel that the next call of All closes.
func (s *Signal) Next() <-chan struct{} {
	for {
		if ch := s.ch.Load(); ch != nil {
			return *ch
		}
		s.ch.CompareAndSwap(nil, new(make(chan struct{})))
	}
}

// All wakes all waiters.
func (s *Signal) All() {
	if ch := s.ch.Swap(nil); ch != nil {
		close(*ch)
	}
}

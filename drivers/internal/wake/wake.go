package wake

import "sync"

// Signal broadcasts changes of some state. It is safe for concurrent use, and must not be copied. The zero value is ready.
//
// To see every change, call Next, then check the state, and then wait on the channel.
type Signal struct {
	mu sync.Mutex
	ch chan struct{} // nil until Next is called
}

// Next returns a channel that the next call of All closes.
func (s *Signal) Next() <-chan struct{} {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.ch == nil {
		s.ch = make(chan struct{})
	}
	return s.ch
}

// All wakes all waiters.
func (s *Signal) All() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.ch != nil {
		close(s.ch)
		s.ch = nil
	}
}

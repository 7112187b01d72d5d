package listen

import (
	"container/list"
	"io"
	"sync"
	"time"
)

const (
	// maxUnrouted is how many connections a Server with a Route may have that it cannot route yet.
	maxUnrouted = 1024
	// unroutedTime is how long such a connection is safe from being closed for a newer one. A handshake takes far less.
	unroutedTime = 2 * time.Second
)

// unroutedConns bounds the connections that have not finished their handshake and their greeting. They count against no store, and anybody
// who reaches the port can make them. Without a bound they could take all of the host's file descriptors.
type unroutedConns struct {
	places chan struct{} // a semaphore

	mu  sync.Mutex
	all list.List // of *unroutedConn, the oldest first
}

type unroutedConn struct {
	io.Closer
	since time.Time
}

func newUnroutedConns(places int) *unroutedConns {
	return &unroutedConns{places: make(chan struct{}, places)}
}

// admit waits for a place, and frees one by closing the oldest connection if that has had its time. The caller must call leave once.
// A nil *unroutedConns admits all.
func (s *unroutedConns) admit(c io.Closer) (leave func()) {
	if s == nil {
		return func() {}
	}
	for placed := false; !placed; {
		select {
		case s.places <- struct{}{}:
			placed = true
		default:
			select {
			case s.places <- struct{}{}:
				placed = true
			case <-time.After(s.closeOldest()):
			}
		}
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	e := s.all.PushBack(&unroutedConn{c, time.Now()})
	return func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.all.Remove(e) // does nothing after closeOldest
		<-s.places
	}
}

// closeOldest closes the oldest connection if it has had its time. It returns when to try again.
func (s *unroutedConns) closeOldest() time.Duration {
	s.mu.Lock()
	defer s.mu.Unlock()
	if e := s.all.Front(); e != nil {
		oldest := e.Value.(*unroutedConn)
		if left := unroutedTime - time.Since(oldest.since); left > 0 {
			return left
		}
		s.all.Remove(e)
		oldest.Close()
	}
	return unroutedTime
}

package peer

import (
	"context"
	"errors"
	"sync"
)

// presence records whether a member answers on the control connection. The other two connections dial only while the member answers. So a
// member that is down is probed by one connection instead of three.
type presence struct {
	mu      sync.Mutex
	known   chan struct{} // closed once an attempt to connect has succeeded or failed
	decided bool          // true while the channel presence.known is closed
	away    error         // why the member does not answer; nil if it does
}

func newPresence() *presence { return &presence{known: make(chan struct{})} }

// set records the result of an attempt to connect. It reports whether the member was down and is now back.
func (p *presence) set(err error) (back bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	back = p.away != nil && err == nil
	p.away = nil
	if err != nil {
		// Keep only the error's text. The other two connections return p.away as their dial error. If that error were a gRPC status,
		// gRPC would fail even the calls that are meant to wait for a connection.
		p.away = errors.New(reasonOf(err))
	}
	if !p.decided {
		p.decided = true
		close(p.known)
	}
	return back
}

// invalidate marks the member's state as unknown after the control connection breaks. The other connections then wait for presence.set.
func (p *presence) invalidate() {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.decided && p.away == nil {
		p.decided, p.known = false, make(chan struct{})
	}
}

// answers reports whether the member is known to answer.
func (p *presence) answers() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.decided && p.away == nil
}

// wait returns nil if the member may be dialed. Otherwise it returns the reason why the member is unreachable.
// It blocks only while the control link makes its first attempt to connect or reconnect.
// After that attempt, calls to a member that is down fail at once.
func (p *presence) wait(ctx context.Context) error {
	p.mu.Lock()
	known := p.known
	p.mu.Unlock()
	select {
	case <-known:
	case <-ctx.Done():
		return ctx.Err()
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.away
}

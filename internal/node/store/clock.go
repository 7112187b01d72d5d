package store

import (
	"context"
	"errors"
	"sync"
	"time"

	"github.com/keelson-io/keelson/internal/base/machine"
)

// Clock is the time on which the servers of one store agree, even if their own clocks differ by hours. It dates simple tokens.
//
// On Postgres it is the database's clock. In a cluster it is the clock of the member that is furthest ahead. That choice does not
// depend on who leads, and never sets the time back while a member runs. So an expired token stays expired.
//
// A server asks the database or the members each time it reads the clock. If nobody answers, it counts on from the last answer.
type Clock struct {
	machine machine.Machine

	mu     sync.Mutex
	millis int64     // the last reading, since 1970
	at     time.Time // when that reading was taken, by the monotonic clock; zero before the first
	agreed bool      // a reading has come from the database or from the members
}

var errNoClock = errors.New("neither the database nor a member has told this server the time")

func (c *Clock) read() (time.Time, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if !c.agreed {
		return time.Time{}, errNoClock
	}
	return time.UnixMilli(c.millis).Add(time.Since(c.at)), nil
}

// Set takes the database's time.
func (c *Clock) Set(millis int64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.millis = millis
	c.at = time.Now()
	c.agreed = true
}

// Advance moves the clock forward to another member's time, or to this machine's. It returns the new time.
func (c *Clock) Advance(millis int64) int64 {
	c.mu.Lock()
	defer c.mu.Unlock()
	now := time.Now()
	millis = max(millis, c.machine.Now().UnixMilli())
	if counted := c.millis + now.Sub(c.at).Milliseconds(); !c.at.IsZero() && counted >= millis {
		return counted
	}
	c.millis = millis
	c.at = now
	return millis
}

// Agree records that the clock has heard all that it can from the other members.
func (c *Clock) Agree() {
	c.Advance(0)
	c.mu.Lock()
	defer c.mu.Unlock()
	c.agreed = true
}

// clockTimeout bounds the wait for the first answer of the database or of a member.
const clockTimeout = 2 * time.Second

// Now implements token.Clock.
func (s *Store) Now() (time.Time, error) {
	ctx, cancel := context.WithTimeout(context.Background(), clockTimeout)
	defer cancel()
	s.Group.SyncClock(ctx)
	return s.Clock.read()
}

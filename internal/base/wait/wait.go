// Package wait pauses a goroutine in a way that a context can end, and computes pauses that grow.
// It also has the locks that may be held during a wait, and the operations on a channel that never wait.
package wait

import (
	"context"
	"time"
)

// Sleep waits for d. It returns false if ctx ends first.
func Sleep(ctx context.Context, d time.Duration) bool {
	select {
	case <-time.After(d):
		return true
	case <-ctx.Done():
		return false
	}
}

// Nudge wakes the receiver of a channel with capacity 1. It never blocks: if a nudge is pending, the two count as one.
func Nudge(c chan<- struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}

// Closed reports whether c is closed. It never blocks. Nothing must be sent on c, because Closed would take the value.
func Closed(c <-chan struct{}) bool {
	select {
	case <-c:
		return true
	default:
		return false
	}
}

// Backoff describes a pause that grows. It has no state: the caller counts the failures.
type Backoff struct {
	First time.Duration // the pause after one failure
	Max   time.Duration // the longest pause
}

// Pause returns how long to wait after the given number of failures in a row. Each doubles the pause. Without a failure it is 0.
func (b Backoff) Pause(failures int) time.Duration {
	if failures <= 0 {
		return 0
	}
	doublings := failures - 1
	if b.First > b.Max>>doublings { // doubling First instead could overflow
		return b.Max
	}
	return b.First << doublings
}

// waitedPart is the part of the time waited so far that PollPause returns.
const waitedPart = 8

// PollPause returns the pause of a caller that has polled for an event for the given time. It grows more slowly than Pause, so that
// the caller notices the event with a delay of an eighth of the whole wait.
func (b Backoff) PollPause(waited time.Duration) time.Duration {
	return min(max(waited/waitedPart, b.First), b.Max)
}

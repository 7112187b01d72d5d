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

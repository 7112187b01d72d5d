// Package wait pauses a goroutine in a way that a context can end, and computes pauses that grow.
// It also has the locks that may be held during a wait.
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

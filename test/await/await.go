// Package await lets a test wait for a condition that nothing announces.
package await

import (
	"testing"
	"time"
)

// Limit is the longest wait. It is far above what a busy machine needs, so only a hang reaches it.
const Limit = time.Minute

// Until polls until done returns true. It fails the test if that takes longer than Limit.
func Until(tb testing.TB, what string, done func() bool) {
	tb.Helper()
	for deadline := time.Now().Add(Limit); !done(); time.Sleep(time.Millisecond) {
		if time.Now().After(deadline) {
			tb.Fatalf("waited %v for %s", Limit, what)
		}
	}
}

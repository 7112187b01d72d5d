// Package simtime runs a test on a simulated clock. Call it in place of synctest.Test. Package bubble adds a network.
package simtime

import (
	"testing"
	"testing/synctest"
	"time"
)

// linger is how long time goes on after a test. The ends of its connections are still on their way, and go-sqlite3 sleeps after it
// has interrupted a query.
const linger = time.Second

// Test is like synctest.Test, but is also safe under the race detector.
func Test(t *testing.T, test func(*testing.T)) {
	t.Helper()
	defer avoidDetectorCrash()()
	synctest.Test(t, func(t *testing.T) {
		t.Cleanup(func() { time.Sleep(linger) })
		test(t)
	})
}

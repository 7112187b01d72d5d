// Package simtime runs a test on a simulated clock. Call it in place of synctest.Test. Package bubble adds a network.
package simtime

import (
	"testing"
	"testing/synctest"
)

// Test is like synctest.Test, but is also safe under the race detector.
func Test(t *testing.T, test func(*testing.T)) {
	t.Helper()
	defer avoidDetectorCrash()()
	synctest.Test(t, test)
}

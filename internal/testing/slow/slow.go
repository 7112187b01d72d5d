// Package slow keeps the costly tests out of make test, which must stay quick. Any other run has them, and CI runs them for each commit.
package slow

import (
	"os"
	"testing"
)

// Test skips the test if the variable TEST_QUICK is set. Call it first in a test that takes more than about two seconds of CPU time, or
// waits for more than five. A package must keep tests of its common cases without it.
func Test(tb testing.TB) {
	tb.Helper()
	if os.Getenv("TEST_QUICK") != "" {
		tb.Skip("this test is slow: make test SLOW=1 runs it")
	}
}

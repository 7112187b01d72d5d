// Package testseed provides the seed of random tests.
//
// The seed is fixed, so that a rare finding does not fail an unrelated change. The variable TEST_SEED selects another seed.
// make test-all sets it to a new one in each run.
package testseed

import (
	"fmt"
	"os"
	"strconv"
	"testing"
)

// Value returns TEST_SEED, or 1 if that is not set. It panics if TEST_SEED is not a number.
func Value() uint64 {
	text := os.Getenv("TEST_SEED")
	if text == "" {
		return 1
	}
	seed, err := strconv.ParseUint(text, 10, 64)
	if err != nil {
		panic(fmt.Sprintf("TEST_SEED is %q: it must be a whole number without a sign", text))
	}
	return seed
}

// For returns Value, and writes it to the test's log.
func For(tb testing.TB) uint64 {
	tb.Helper()
	seed := Value()
	tb.Logf("TEST_SEED=%d", seed)
	return seed
}

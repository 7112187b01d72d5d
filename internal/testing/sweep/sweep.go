// Package sweep shortens long tests under go test -short, which make test uses. Without that flag it changes nothing.
//
// make test-full runs every test that uses this package without -short, so CI tries all cases.
package sweep

import (
	"testing"

	"github.com/keelson-io/keelson/internal/testing/testseed"
)

// stride is the distance between two sampled cases. It is a prime, so that the sample does not follow a pattern of bits or pairs.
const stride = 5

// Takes reports whether this run tries case i of a sweep, such as a fault at operation i. A short run tries every fifth case.
// TEST_SEED chooses which.
func Takes[N ~int | ~int64 | ~uint64](i N) bool {
	return !testing.Short() || uint64(i)%stride == testseed.Value()%stride
}

// Count returns how many of n random cases this run tries. A short run tries a fifth, rounded up.
func Count[N ~int | ~int64 | ~uint64](n N) N {
	if testing.Short() {
		return (n + stride - 1) / stride
	}
	return n
}

// Repeats marks a test that repeats another one with other settings. A short run leaves it out.
func Repeats(tb testing.TB, other string) {
	tb.Helper()
	if testing.Short() {
		tb.Skipf("this repeats %s with other settings: make test-full runs it", other)
	}
}

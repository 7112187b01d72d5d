// Package conditions tests the conditions and "keelson status" on real programs, as an operator sees them. make test-conditions runs it.
//
// The servers have a clock that a test can set: see test/kit/clock.
package conditions

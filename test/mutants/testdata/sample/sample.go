// Package sample has tests with known gaps.
package sample

import "errors"

const always = 1 < 2

// Check refuses a number outside of 0 to 9, unless it is forced.
func Check(n int, forced bool) (int, error) {
	if !forced && (n < 0 || // a comment inside the expression
		n > 9) {
		return 0, errors.New("out of range")
	}
	return n, nil
}

// Unused has no test.
func Unused() error { return errors.New("unused") }

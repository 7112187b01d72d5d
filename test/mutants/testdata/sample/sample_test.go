package sample

import "testing"

// The test lacks the upper boundary.
func TestCheck(t *testing.T) {
	for n, valid := range map[int]bool{-1: false, 0: true, 20: false} {
		if _, err := Check(n, false); (err == nil) != valid {
			t.Errorf("Check(%d) returns %v", n, err)
		}
	}
}

package main

import (
	"strings"

	"github.com/rogpeppe/go-internal/diff"
)

// lineDiff returns the hunks of a unified diff, or "" if the texts are equal.
// The library aligns the texts at unique lines, in O(n log n) time. Long runs of repeated lines may show as replaced.
func lineDiff(before, after string) string {
	_, hunks, _ := strings.Cut(string(diff.Diff("old", []byte(before), "new", []byte(after))), "+++ new\n")
	return hunks
}

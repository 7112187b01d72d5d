package pastcmd

import (
	"strings"

	"github.com/rogpeppe/go-internal/diff"
)

// lineDiff returns the hunks of a unified diff, or "" if the texts are equal.
// Package diff takes O(n log n) time, because it aligns the two texts at lines that occur only once in each.
// As a result, a long run of repeated lines may be shown as replaced although it has not changed.
func lineDiff(before, after string) string {
	_, hunks, _ := strings.Cut(string(diff.Diff("old", []byte(before), "new", []byte(after))), "+++ new\n")
	return hunks
}

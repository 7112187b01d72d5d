package human

import (
	"strings"
	"unicode"
)

// This file finds the name that a misspelt word stands for.

// DidYouMean returns the first of the names that is most like word, or "" if none is close. Case and punctuation do not count.
// A name is close if it takes one edit for every four letters of word, but at least one and at most three.
func DidYouMean(word string, names []string) (closest string) {
	w := letters(word)
	limit := min(max(len(w)/4, 1), 3)
	for _, name := range names {
		if d := edits(w, letters(name)); d <= limit {
			closest, limit = name, d-1
		}
	}
	return closest
}

func letters(text string) (kept []rune) {
	for _, r := range strings.ToLower(text) {
		if unicode.IsLetter(r) || unicode.IsDigit(r) {
			kept = append(kept, r)
		}
	}
	return kept
}

// edits returns how many insertions, deletions, replacements and swaps of neighbours turn a into b.
func edits(a, b []rune) int {
	d := make([][]int, len(a)+1) // d[i][j] is the result for a[:i] and b[:j]
	for i := range d {
		d[i] = make([]int, len(b)+1)
		for j := range d[i] {
			switch {
			case i == 0 || j == 0:
				d[i][j] = i + j
			case a[i-1] == b[j-1]:
				d[i][j] = d[i-1][j-1]
			case i > 1 && j > 1 && a[i-1] == b[j-2] && a[i-2] == b[j-1]:
				d[i][j] = 1 + min(d[i-1][j], d[i][j-1], d[i-2][j-2])
			default:
				d[i][j] = 1 + min(d[i-1][j], d[i][j-1], d[i-1][j-1])
			}
		}
	}
	return d[len(a)][len(b)]
}

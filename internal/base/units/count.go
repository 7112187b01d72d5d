package units

import (
	"fmt"

	"github.com/dustin/go-humanize/english"
)

// Count returns n and a regular noun in the right number: "1 key", "2 entries".
func Count[T int | int64](n T, noun string) string {
	if n != 1 {
		noun = english.PluralWord(2, noun, "")
	}
	return fmt.Sprintf("%d %s", n, noun)
}

// Agree returns n and the words that agree with it: "1 key is", "2 keys are".
func Agree[T int | int64](n T, one, many string) string {
	if n == 1 {
		return "1 " + one
	}
	return fmt.Sprintf("%d %s", n, many)
}

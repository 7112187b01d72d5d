package display

import (
	"regexp"
	"strings"
	"unicode/utf8"
)

var (
	lineBreak = regexp.MustCompile(`\s*\n\s*`)
	// unbroken matches text that must stay on one line. Spaces in a row, or between quotes, may belong to the name of a key or a file.
	unbroken = regexp.MustCompile(`(?:"(?:[^"\\]|\\.)*"| {2,}|[^ ])+`)
)

// Wrap breaks a text into lines of at most this width, where it can. It changes only line breaks, and single spaces outside of quotes.
func Wrap(text string, width int) (lines []string) {
	line := ""
	for _, word := range unbroken.FindAllString(lineBreak.ReplaceAllString(strings.TrimSpace(text), " "), -1) {
		switch {
		case line == "":
			line = word
		case utf8.RuneCountInString(line+" "+word) > width:
			lines = append(lines, line)
			line = word
		default:
			line += " " + word
		}
	}
	return append(lines, line)
}

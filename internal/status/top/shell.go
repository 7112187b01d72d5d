package top

import (
	"fmt"
	"math"
	"regexp"
	"strings"
)

var bareWord = regexp.MustCompile(`^[\w/.:,@+-][\w/.:,@+=-]*$`)

// ShellLine returns one printable line that bash and zsh split into these words. It returns "" if a word has a NUL,
// which no argument can hold.
func ShellLine(words []string) string {
	var quoted []string
	for _, word := range words {
		switch {
		case strings.Contains(word, "\x00"):
			return ""
		case bareWord.MatchString(word):
		case Name(word).plain() && !strings.Contains(word, " "):
			word = "'" + strings.ReplaceAll(word, "'", `'\''`) + "'"
		default: // spaces are escaped too, so a view may break the line at any space
			var b strings.Builder
			for _, c := range []byte(word) {
				if c > ' ' && c < 0x7f && !strings.ContainsRune(`'\!`, rune(c)) {
					b.WriteByte(c)
				} else {
					fmt.Fprintf(&b, `\%03o`, c)
				}
			}
			word = "$'" + b.String() + "'"
		}
		quoted = append(quoted, word)
	}
	return strings.Join(quoted, " ")
}

// roundSize returns a size as a flag takes it, rounded up to two digits and to at least 1kB.
func roundSize(n float64) string {
	step := math.Pow(10, max(3, math.Floor(math.Log10(max(n, 1)))-1))
	n = max(1, math.Ceil(n/step)) * step
	unit := min(int(math.Log10(n)+1e-9)/3, 4)
	return fmt.Sprintf("%g%s", n/math.Pow(1000, float64(unit)), []string{"B", "kB", "MB", "GB", "TB"}[unit])
}

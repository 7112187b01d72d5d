package human

import (
	"fmt"
	"strings"
	"unicode/utf8"
)

// This file makes keys, names and values safe to print on a terminal.

// IsPrintable reports whether text is valid UTF-8 and safe to print on a terminal.
func IsPrintable(text string) bool {
	return utf8.ValidString(text) && !strings.ContainsFunc(text, IsControl)
}

// IsControl reports whether r is a text direction mark, a Unicode line separator, or a control character other than newline and tab.
func IsControl(r rune) bool {
	switch {
	case r < ' ':
		return r != '\n' && r != '\t'
	case r >= 0x7f && r < 0xa0, r == 0x61c, r == 0x200e, r == 0x200f, r >= 0x2028 && r <= 0x202e, r >= 0x2066 && r <= 0x2069:
		return true
	}
	return false
}

// Escape replaces control characters by \uXXXX. This is safe for JSON, where such characters occur only inside strings.
func Escape(text string) string {
	if !strings.ContainsFunc(text, IsControl) {
		return text
	}
	var out strings.Builder
	for _, r := range text {
		if IsControl(r) {
			fmt.Fprintf(&out, "\\u%04x", r)
		} else {
			out.WriteRune(r)
		}
	}
	return out.String()
}

// PrintableName returns name, quoted if it is not safe to print on one line.
func PrintableName(name string) string {
	if IsPrintable(name) && !strings.ContainsAny(name, "\n\t") {
		return name
	}
	return fmt.Sprintf("%q", name)
}

// BinaryKey returns the value for the JSON field key_base64. It returns nil for a printable key.
// The field exists because a JSON string cannot hold arbitrary bytes.
func BinaryKey(key []byte) []byte {
	if IsPrintable(string(key)) {
		return nil
	}
	return key
}

// PrintableList joins names as Name returns them.
func PrintableList(all []string, separator string) string {
	var safe []string
	for _, s := range all {
		safe = append(safe, PrintableName(s))
	}
	return strings.Join(safe, separator)
}

package main

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"strings"
	"unicode/utf8"
)

// printableText reports whether text is valid UTF-8 and safe to print on a terminal.
func printableText(text string) bool {
	return utf8.ValidString(text) && !strings.ContainsFunc(text, isControl)
}

// isControl reports whether r is a text direction mark, a Unicode line separator, or a control character other than newline and tab.
func isControl(r rune) bool {
	switch {
	case r < ' ':
		return r != '\n' && r != '\t'
	case r >= 0x7f && r < 0xa0, r == 0x61c, r == 0x200e, r == 0x200f, r >= 0x2028 && r <= 0x202e, r >= 0x2066 && r <= 0x2069:
		return true
	}
	return false
}

// escapeControls replaces control characters by \uXXXX. This is safe for JSON, where such characters occur only inside strings.
func escapeControls(text string) string {
	if !strings.ContainsFunc(text, isControl) {
		return text
	}
	var out strings.Builder
	for _, r := range text {
		if isControl(r) {
			fmt.Fprintf(&out, "\\u%04x", r)
		} else {
			out.WriteRune(r)
		}
	}
	return out.String()
}

// printable returns name, quoted if it is not safe to print on one line.
func printable(name string) string {
	if printableText(name) && !strings.ContainsAny(name, "\n\t") {
		return name
	}
	return fmt.Sprintf("%q", name)
}

// binaryKey returns the value for the JSON field key_base64. It returns nil for a printable key.
// The field exists because a JSON string cannot hold arbitrary bytes.
func binaryKey(key []byte) []byte {
	if printableText(string(key)) {
		return nil
	}
	return key
}

// writeJSON writes v as one line of JSON, with control characters escaped.
func writeJSON(w io.Writer, v any) error {
	var line bytes.Buffer
	e := json.NewEncoder(&line)
	e.SetEscapeHTML(false)
	if err := e.Encode(v); err != nil {
		return err
	}
	_, err := io.WriteString(w, escapeControls(line.String()))
	return err
}

// Package human reads what people type or save, and writes what they read: quantities, names, misspelt words and text files. It knows
// nothing of the project, and has no state.
package human

import (
	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"
)

// This file turns the bytes of a file that a person has saved into text.

// DecodeText returns data as a string. A byte order mark selects UTF-8 or UTF-16, and is no part of the result.
// Data without a mark keeps its exact bytes, even if they are not UTF-8, because it may be a password.
func DecodeText(data []byte) string {
	decoded, _, _ := transform.Bytes(unicode.BOMOverride(transform.Nop), data) // it cannot fail: invalid UTF-16 becomes U+FFFD
	return string(decoded)
}

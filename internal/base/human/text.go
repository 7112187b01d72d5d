package human

import (
	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"
)

// This part of the package turns the bytes of a file that a person has saved into text.
//
// The package must not know the rest of the project. It has no state.

// DecodeText returns data as a string. A byte order mark selects UTF-8 or UTF-16, and is no part of the result.
// Data without a mark keeps its exact bytes, even if they are not UTF-8, because it may be a password.
func DecodeText(data []byte) string {
	decoded, _, _ := transform.Bytes(unicode.BOMOverride(transform.Nop), data) // it cannot fail: invalid UTF-16 becomes U+FFFD
	return string(decoded)
}

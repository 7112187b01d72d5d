// Package passwordfile reads a password from a file, as editors and shells save it.
//
// The package must not know the rest of the project. It has no state.
package passwordfile

import (
	"os"
	"strings"

	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"
)

// Read returns the file's text without line ends at its end. A byte order mark selects UTF-8 or UTF-16, and is no part of the password.
// All other bytes count, spaces too.
func Read(path string) (string, error) {
	data, err := os.ReadFile(path)
	if err != nil {
		return "", err
	}
	data, _, err = transform.Bytes(unicode.BOMOverride(transform.Nop), data)
	return strings.TrimRight(string(data), "\r\n"), err
}

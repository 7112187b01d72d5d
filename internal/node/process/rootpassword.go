package process

import (
	"fmt"
	"strings"
	"unicode"
	"unicode/utf8"

	"github.com/keelson-io/keelson/internal/base/passwordfile"
)

// maxPassword is the longest password that bcrypt takes, in bytes.
const maxPassword = 72

// readRootPassword returns the password in --initial-root-password-file, or "" without that flag. It refuses a password that a client
// could not send, or that is probably a mistake. Errors show no part of the file.
func readRootPassword(path string) (string, error) {
	if path == "" {
		return "", nil
	}
	password, err := passwordfile.Read(path)
	var fault string
	switch {
	case err != nil:
		return "", fmt.Errorf("--initial-root-password-file: %w", err)
	case strings.TrimSpace(password) == "":
		fault = "is empty: write the password into it"
	case strings.ContainsAny(password, "\r\n"):
		fault = "has several lines: keep only the password"
	case !utf8.ValidString(password), strings.ContainsFunc(password, unicode.IsControl):
		fault = "has control characters, or is not text: save only the password, as UTF-8"
	case len(password) > maxPassword:
		fault = fmt.Sprintf("has a password of more than %d bytes, which is bcrypt's limit: choose a shorter one", maxPassword)
	default:
		return password, nil
	}
	return "", fmt.Errorf("--initial-root-password-file: %s %s", path, fault)
}

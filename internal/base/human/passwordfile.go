package human

import (

	// This part of the package reads a password from a file, as editors and shells save it.
	//
	// The package must not know the rest of the project. It has no state.
	"fmt"
	"io"
	"os"
	"strings"
)

const maxPasswordFile = 1 << 20

// ReadPassword returns the file's text without line ends at its end. A byte order mark selects UTF-8 or UTF-16, and is no part of the password.
// All other bytes count, spaces too. The file may have 1 MiB.
func ReadPassword(path string) (string, error) {
	f, err := os.Open(path)
	if err != nil {
		return "", err
	}
	defer f.Close()
	data, err := io.ReadAll(io.LimitReader(f, maxPasswordFile+1))
	if err != nil {
		return "", err
	}
	if len(data) > maxPasswordFile {
		return "", fmt.Errorf("%s is larger than 1 MiB: name a file that has only the password", path)
	}
	return strings.TrimRight(DecodeText(data), "\r\n"), nil
}

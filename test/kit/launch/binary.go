package launch

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
)

// BinDir returns the repository's .build/bin, where the Makefile puts binaries. The working directory must be inside the repository.
func BinDir() (string, error) {
	dir, err := os.Getwd()
	if err != nil {
		return "", err
	}
	for ; dir != filepath.Dir(dir); dir = filepath.Dir(dir) {
		if _, err := os.Stat(filepath.Join(dir, "test", "kit", "launch")); err == nil {
			return filepath.Join(dir, ".build", "bin"), nil
		}
	}
	return "", errors.New("the working directory is not inside the repository")
}

// Find returns the absolute path of a binary, which must exist. A name without a slash is a file in BinDir.
func Find(name string) (string, error) {
	if !strings.Contains(name, "/") {
		dir, err := BinDir()
		if err != nil {
			return "", err
		}
		name = filepath.Join(dir, name)
	}
	if _, err := os.Stat(name); err != nil {
		return "", fmt.Errorf("%w: run the suite with make, which builds its binaries", err)
	}
	return filepath.Abs(name)
}

package sqlite

import (
	"errors"
	"log/slog"
	"path/filepath"
	"syscall"
	"testing"
)

// A child process has a copy of each descriptor between its fork and its exec.
func TestCloseReleasesAnInheritedLock(t *testing.T) {
	o := Options{Path: filepath.Join(t.TempDir(), "db"), Logger: slog.New(slog.DiscardHandler)}
	for range 2 {
		l, err := Open(t.Context(), o)
		if err != nil {
			t.Fatal(err)
		}
		inherited, err := syscall.Dup(int(l.file.Fd()))
		if err = errors.Join(err, l.Close()); err != nil {
			t.Fatal(err)
		}
		defer syscall.Close(inherited)
	}
}

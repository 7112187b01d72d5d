package postgres

import (
	"os"
	"path/filepath"
	"testing"
)

func TestPasswordFileWithByteOrderMark(t *testing.T) {
	file := filepath.Join(t.TempDir(), "password")
	if err := os.WriteFile(file, []byte("\ufeffsecret\r\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	if got, err := (Options{PasswordFile: file}).password(); err != nil || got != "secret" {
		t.Errorf("got %q and error %v, want secret", got, err)
	}
}

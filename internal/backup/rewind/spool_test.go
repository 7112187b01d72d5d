package rewind

import (
	"bytes"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestSpool(t *testing.T) {
	tmp := t.TempDir()
	t.Setenv("TMPDIR", tmp)
	s := &spool{room: 10}
	defer s.close()
	values := []string{"in memory", "first secret", "", "second secret"}
	steps := make([]Step, len(values))
	for i, value := range values {
		if steps[i].Size = len(value); s.keep(&steps[i], []byte(value)) != nil {
			t.Fatalf("value %d was not kept", i)
		}
	}
	for i, want := range values {
		if got, err := s.value(&steps[i]); err != nil || string(got) != want {
			t.Errorf("got %q, want %q: %v", got, want, err)
		}
	}
	stored := make([]byte, s.end)
	_, err := s.file.ReadAt(stored, 0)
	names, failed := os.ReadDir(tmp)
	if err = errors.Join(err, failed); err != nil || len(names) > 0 || len(stored) < 25 || bytes.Contains(stored, []byte("secret")) {
		t.Errorf("the file has %q and the names %v, want encrypted values and no name: %v", stored, names, err)
	}
	t.Setenv("TMPDIR", filepath.Join(tmp, "missing"))
	if err := new(spool).keep(&steps[0], []byte("v")); err == nil || !strings.Contains(err.Error(), "Set TMPDIR") {
		t.Errorf("got %v, want advice about TMPDIR", err)
	}
}

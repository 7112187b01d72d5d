package datacmd

import (
	"errors"
	"os"
	"path/filepath"
	"testing"
)

// TestCreatePart checks that lockPart detects a file that was renamed between open and lock.
func TestCreatePart(t *testing.T) {
	path := filepath.Join(t.TempDir(), "saved.db"+partSuffix)
	file, err := createPart(path)
	if err != nil {
		t.Fatal(err)
	}
	defer file.Close()
	late, err := os.Open(path)
	if err != nil {
		t.Fatal(err)
	}
	defer late.Close()
	if _, err := lockPart(late); !errors.Is(err, errSaving) {
		t.Errorf("locked file: got %v, want errSaving", err)
	}
	if err := errors.Join(os.Rename(path, path+"whole"), file.Close()); err != nil {
		t.Fatal(err)
	}
	if hasName, err := lockPart(late); hasName || err != nil {
		t.Errorf("renamed file: got %v, %v; want false, nil", hasName, err)
	}
}

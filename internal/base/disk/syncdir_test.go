package disk

import (
	"errors"
	"io/fs"
	"os"
	"syscall"
	"testing"
)

// TestSync uses /proc as an example of a file system that cannot sync a directory.
func TestSync(t *testing.T) {
	proc, err := os.Open("/proc")
	if err != nil {
		t.Fatal(err)
	}
	defer proc.Close()
	if err := proc.Sync(); !errors.Is(err, syscall.EINVAL) {
		t.Fatalf("sync of /proc: got %v, but this test needs EINVAL", err)
	}
	for _, dir := range []string{t.TempDir(), "/proc"} {
		if err := SyncDirectory(dir); err != nil {
			t.Errorf("Sync(%s) = %v, want nil", dir, err)
		}
	}
	if err := SyncDirectory("/proc/none"); !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("Sync of a missing directory: got %v, want ErrNotExist", err)
	}
}

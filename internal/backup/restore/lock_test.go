package restore

import (
	"errors"
	"os"
	"path/filepath"
	"syscall"
	"testing"
)

// nfs imitates flock on Linux over NFS. It locks a file only if the file is open for writing. On a directory it succeeds without locking.
func nfs(f *os.File) error {
	if info, err := f.Stat(); err != nil || info.IsDir() {
		return err
	}
	flags, _, errno := syscall.Syscall(syscall.SYS_FCNTL, f.Fd(), syscall.F_GETFL, 0)
	switch {
	case errno != 0:
		return errno
	case flags&syscall.O_ACCMODE == syscall.O_RDONLY:
		return syscall.EBADF
	}
	return flock(f)
}

// The function hold must work on a file system that can lock files but not directories. The lock file must be outside the directory.
// Releasing an old lock must not release a newer lock on the same directory.
func TestHoldOverNFS(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "data", "restoring")
	release, err := holdBy(dir, nfs)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := holdBy(dir, nfs); !errors.Is(err, ErrBusy) {
		t.Fatalf("second lock: got %v, want ErrBusy", err)
	}
	if in, err := os.ReadDir(dir); err != nil || len(in) != 0 {
		t.Errorf("got %v, %v, want an empty directory", in, err)
	}
	if err := os.WriteFile(filepath.Join(dir, "made"), nil, 0o600); err != nil {
		t.Fatal(err)
	}
	if err := empty(dir); err != nil {
		t.Error(err)
	}
	if _, err := holdBy(dir, nfs); !errors.Is(err, ErrBusy) {
		t.Errorf("second lock after emptying the directory: got %v, want ErrBusy", err)
	}
	if err := removeHeld(dir); err != nil {
		t.Errorf("removeHeld: %v", err)
	}
	again, err := holdBy(dir, nfs)
	if err != nil {
		t.Fatal(err)
	}
	release()
	if _, err := holdBy(dir, nfs); !errors.Is(err, ErrBusy) {
		t.Errorf("after the old release: got %v, want ErrBusy", err)
	}
	again()
}

// The function hold retries if the lock file is removed after it is opened and before it is locked.
func TestHoldRemoved(t *testing.T) {
	for _, gone := range []error{nil, syscall.ESTALE} { // nil: removed on this host; ESTALE: removed on another NFS host
		dir := filepath.Join(t.TempDir(), "restoring")
		first := true
		late := func(f *os.File) error {
			if !first {
				return flock(f)
			}
			first = false
			if err := errors.Join(os.Remove(f.Name()), flock(f)); err != nil {
				t.Error(err)
			}
			return gone
		}
		release, err := holdBy(dir, late)
		if err != nil {
			t.Fatal(err)
		}
		if _, err := hold(dir); !errors.Is(err, ErrBusy) {
			t.Errorf("case %v: second lock: got %v, want ErrBusy", gone, err)
		}
		release()
	}
}

func TestHoldFailsWithoutLocks(t *testing.T) {
	if _, err := holdBy(filepath.Join(t.TempDir(), "restoring"), func(*os.File) error { return syscall.ENOLCK }); !errors.Is(err, syscall.ENOLCK) {
		t.Errorf("got %v, want ENOLCK", err)
	}
}

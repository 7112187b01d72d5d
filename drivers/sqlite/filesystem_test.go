package sqlite

import (
	"errors"
	"os"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/test/kit/standin"
)

// useFiles takes a new log through all code that creates, locks or renames files. It also checks that the locks exclude other users.
func useFiles(t *testing.T) {
	t.Helper()
	dir := t.TempDir()
	path, copied := filepath.Join(dir, "db"), filepath.Join(dir, "copy")
	open := func(readOnly bool) *Log {
		t.Helper()
		l, err := Open(t.Context(), Options{Path: path, ReadOnly: readOnly})
		if err != nil {
			t.Fatal(err)
		}
		return l
	}
	refused := func(readOnly bool) {
		t.Helper()
		if _, err := Open(t.Context(), Options{Path: path, ReadOnly: readOnly}); !errors.Is(err, drivers.ErrLocked) {
			t.Fatalf("another Open (ReadOnly %v): got %v, want ErrLocked", readOnly, err)
		}
	}
	l := open(false)
	end := appendBatches(t, l, 3, 2, 100)
	for _, readOnly := range []bool{false, true, false} { // a refused Open must not release the lock
		refused(readOnly)
	}
	if err := copyRows(t.Context(), l, copied, Options{}, end); err != nil {
		t.Fatal(err)
	}
	if err := Swap(path, copied); !errors.Is(err, drivers.ErrLocked) {
		t.Fatalf("Swap of an open log: got %v, want ErrLocked", err)
	}
	if err := errors.Join(l.Close(), Swap(path, copied)); err != nil {
		t.Fatal(err)
	}
	a, b := open(true), open(true)
	refused(false)
	if got := b.Bounds().End; got != end {
		t.Errorf("the log ends at %v, want %v", got, end)
	}
	if err := errors.Join(a.Close(), b.Close(), open(false).Close()); err != nil {
		t.Fatal(err)
	}
	if left, err := os.ReadDir(dir); err != nil || len(left) != 1 {
		t.Errorf("the directory has %v, error %v; want only the log", left, err)
	}
}

func TestNFS(t *testing.T) {
	standin.NFS(t)
	useFiles(t)
	path := filepath.Join(t.TempDir(), "crashed")
	want := leaveJournal(t, path)
	if err := want.compareFiles(t, path); err != nil {
		t.Error(err)
	}
}

// Released versions lock the file with flock. They and this version must exclude each other.
func TestExcludesReleasedVersions(t *testing.T) {
	for name, mount := range map[string]func(*testing.T){"local": func(*testing.T) {}, "NFS": standin.NFS} {
		t.Run(name, func(t *testing.T) {
			mount(t)
			opts := Options{Path: filepath.Join(t.TempDir(), "db")}
			if err := create(opts.withDefaults()); err != nil {
				t.Fatal(err)
			}
			released, err := os.OpenFile(opts.Path, os.O_RDWR, 0)
			if err != nil {
				t.Fatal(err)
			}
			defer released.Close()
			for _, c := range []struct {
				readOnly bool
				how      int
			}{{false, syscall.LOCK_EX}, {false, syscall.LOCK_SH}, {true, syscall.LOCK_EX}} {
				opts.ReadOnly = c.readOnly
				l, err := Open(t.Context(), opts)
				if err != nil {
					t.Fatal(err)
				}
				if err := flock(released, c.how|syscall.LOCK_NB); !errors.Is(err, syscall.EWOULDBLOCK) {
					t.Errorf("%+v: flock of an open log: got %v, want EWOULDBLOCK", c, err)
				}
				if err := errors.Join(l.Close(), flock(released, c.how|syscall.LOCK_NB)); err != nil {
					t.Fatal(err)
				}
				if _, err := Open(t.Context(), opts); !errors.Is(err, drivers.ErrLocked) {
					t.Fatalf("%+v: Open after flock: got %v, want ErrLocked", c, err)
				}
				if err := flock(released, syscall.LOCK_UN); err != nil {
					t.Fatal(err)
				}
			}
		})
	}
}

func TestNoHardLinks(t *testing.T) {
	for _, errno := range []syscall.Errno{syscall.EPERM, syscall.EOPNOTSUPP, syscall.ENOSYS} {
		t.Run(errno.Error(), func(t *testing.T) {
			standin.NoHardLinks(t, errno)
			useFiles(t)
		})
	}
}

package etcdfile

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"testing"
)

// Close shrinks an unlinked file in steps. If Unlink was not called, Close does not change the file.
func TestStreamShrinksOnlyUnlinkedFile(t *testing.T) {
	const size = 3*freeBytes + sector
	for unlink, want := range map[bool]int64{false: size, true: sector} {
		path := filepath.Join(t.TempDir(), "db")
		f, err := os.Create(path)
		if err != nil {
			t.Fatal(err)
		}
		defer f.Close()
		if err := f.Truncate(size); err != nil {
			t.Fatal(err)
		}
		s, err := OpenStream(path)
		if err == nil && unlink {
			err = s.Unlink()
		}
		if err != nil {
			t.Fatal(err)
		}
		if _, err := os.Stat(path); errors.Is(err, fs.ErrNotExist) != unlink {
			t.Errorf("unlink %v: Stat returns %v", unlink, err)
		}
		if err := errors.Join(VerifyHash(s), s.Close()); err != nil {
			t.Fatalf("unlink %v: %v", unlink, err)
		}
		info, err := f.Stat()
		if err != nil {
			t.Fatal(err)
		}
		if info.Size() != want {
			t.Errorf("unlink %v: the file has %d bytes after Close, want %d", unlink, info.Size(), want)
		}
	}
}

func TestWriterShrinksUnfinishedFile(t *testing.T) {
	path := filepath.Join(t.TempDir(), "db")
	w, err := Create(path)
	if err != nil {
		t.Fatal(err)
	}
	f, err := os.OpenFile(path, os.O_RDWR, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	if err := errors.Join(f.Truncate(3*freeBytes), w.Close()); err != nil {
		t.Fatal(err)
	}
	if info, err := f.Stat(); err != nil || info.Size() != freeBytes {
		t.Errorf("after Close the file is %+v (%v), want %d bytes", info, err, freeBytes)
	}
}

package etcdfile

import (
	"bytes"
	"compress/gzip"
	"errors"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func gz(t *testing.T, b []byte) []byte {
	t.Helper()
	var out bytes.Buffer
	w := gzip.NewWriter(&out)
	if _, err := w.Write(b); err != nil {
		t.Fatal(err)
	}
	if err := w.Close(); err != nil {
		t.Fatal(err)
	}
	return out.Bytes()
}

// Open unpacks a gzip file regardless of its name, and leaves no temporary file.
func TestOpenGzip(t *testing.T) {
	t.Setenv("TMPDIR", t.TempDir())
	plain := snapshotBytes(t)
	path := filepath.Join(t.TempDir(), "s.db")
	status := func(b []byte) Status {
		t.Helper()
		if err := os.WriteFile(path, b, 0o600); err != nil {
			t.Fatal(err)
		}
		f, err := Open(path, Options{NeedHash: true})
		if err != nil {
			t.Fatal(err)
		}
		s, err := f.Status()
		if err := errors.Join(err, f.Close()); err != nil {
			t.Fatal(err)
		}
		return s
	}
	want := status(plain)
	// Concatenated gzip files, as from pigz or cat, count as one.
	for _, packed := range [][]byte{gz(t, plain), append(gz(t, plain[:5000]), gz(t, plain[5000:])...)} {
		if got := status(packed); got != want {
			t.Errorf("got %+v, want %+v", got, want)
		}
	}
	if left, err := os.ReadDir(os.TempDir()); err != nil || len(left) > 0 {
		t.Errorf("temporary files are left: %v, %v", left, err)
	}
}

// The error for a file of another format says what was expected. That for a damaged gzip file names the damage.
func TestOpenPacked(t *testing.T) {
	t.Setenv("TMPDIR", t.TempDir())
	plain := snapshotBytes(t)
	packed := gz(t, plain)
	altered := bytes.Clone(packed)
	altered[len(altered)/2] ^= 1
	path := filepath.Join(t.TempDir(), "my file.db")
	for name, c := range map[string]struct {
		content []byte
		want    error
		words   string
	}{
		"a short text":      {[]byte("<Error/>"), ErrDamaged, "expected a snapshot of etcd"},
		"whole sectors":     {bytes.Repeat([]byte("tar "), 1024), ErrDamaged, "expected a snapshot of etcd"},
		"cut gzip":          {packed[:len(packed)/2], ErrDamaged, "a gzip file that was cut off"},
		"cut at its start":  {packed[:5], ErrDamaged, "cut off"},
		"cut at its end":    {packed[:len(packed)-1], ErrDamaged, "cut off"},
		"altered gzip":      {altered, ErrDamaged, "a gzip file that was altered"},
		"gzip of a text":    {gz(t, []byte("text")), ErrDamaged, "does not contain a database"},
		"gzip of zeros":     {gz(t, make([]byte, 1<<20)), ErrDamaged, "does not contain a database"},
		"gzip of a cut one": {gz(t, plain[:len(plain)-HashSize]), ErrNoHash, "no sha256"},
		"empty":             {nil, ErrDamaged, "the file is empty"},
	} {
		if err := os.WriteFile(path, c.content, 0o600); err != nil {
			t.Fatal(err)
		}
		if _, err := Open(path, Options{NeedHash: true}); !errors.Is(err, c.want) || !strings.Contains(err.Error(), c.words) {
			t.Errorf("%s: wrong error from Open: %v", name, err)
		}
	}
	if left, err := os.ReadDir(os.TempDir()); err != nil || len(left) > 0 {
		t.Errorf("temporary files are left: %v, %v", left, err)
	}
}

func TestUnpackLimit(t *testing.T) {
	for size, fits := range map[int]bool{1000: true, 1001: false} {
		if err := unpack(io.Discard, bytes.NewReader(make([]byte, size)), 1000); (err == nil) != fits {
			t.Errorf("unpack of %d bytes with a limit of 1000 returned %v", size, err)
		}
	}
}

// snapshotBytes returns a snapshot with its sha256.
func snapshotBytes(t *testing.T) []byte {
	t.Helper()
	path := write(t, []Row{put(t, 2, 0, "a", []byte("value")), put(t, 3, 0, "b", bytes.Repeat([]byte("v"), 9000))}, full())
	if err := AppendHash(path); err != nil {
		t.Fatal(err)
	}
	return read(t, path)
}

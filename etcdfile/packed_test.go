package etcdfile

import (
	"archive/tar"
	"archive/zip"
	"bytes"
	"compress/gzip"
	"encoding/base64"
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

func archived(t *testing.T, b []byte) (tarred, zipped []byte) {
	t.Helper()
	var one, two bytes.Buffer
	w := tar.NewWriter(&one)
	z := zip.NewWriter(&two)
	entry, err := z.Create("snapshot.db")
	if err != nil {
		t.Fatal(err)
	}
	_, err1 := entry.Write(b)
	err2 := w.WriteHeader(&tar.Header{Name: "snapshot.db", Mode: 0o600, Size: int64(len(b)), Format: tar.FormatUSTAR})
	_, err3 := w.Write(b)
	if err := errors.Join(err1, err2, err3, w.Close(), z.Close()); err != nil {
		t.Fatal(err)
	}
	return one.Bytes(), two.Bytes()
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

// The error for a packed file names the format and the command to unpack the file. A damaged file is reported as damaged.
func TestOpenPacked(t *testing.T) {
	t.Setenv("TMPDIR", t.TempDir())
	plain := snapshotBytes(t)
	packed := gz(t, plain)
	altered := bytes.Clone(packed)
	altered[len(altered)/2] ^= 1
	tarred, zipped := archived(t, plain)
	encode := func(b []byte) []byte { return []byte(base64.StdEncoding.EncodeToString(b)) }
	path := filepath.Join(t.TempDir(), "my file.db")
	for name, c := range map[string]struct {
		content []byte
		want    error
		words   string
	}{
		"zstd":              {[]byte("\x28\xb5\x2f\xfd…"), ErrPacked, "a zstd file: zstd -dc < '" + path + "' > snapshot.db"},
		"xz":                {[]byte("\xfd7zXZ\x00…"), ErrPacked, "xz -dc <"},
		"bzip2":             {[]byte("BZh91AY&SY"), ErrPacked, "bzip2 -dc <"},
		"tar":               {tarred, ErrPacked, "a tar archive: tar -xf '"},
		"tar in gzip":       {gz(t, tarred), ErrPacked, "that contains a tar archive: tar -xf '"},
		"gzip in gzip":      {gz(t, packed), ErrPacked, "and then take snapshot.db"},
		"zip":               {zipped, ErrPacked, "a zip archive: unzip '"},
		"base64":            {encode(plain), ErrPacked, "a base64 copy: base64 -d <"},
		"base64 of gzip":    {encode(packed), ErrPacked, "a base64 copy of a gzip file"},
		"a store's message": {[]byte(`<?xml version="1.0"?><Error><Code>AccessDenied</Code></Error>`), ErrPacked, "download again"},
		"SQLite":            {[]byte("SQLite format 3\x00…"), ErrPacked, "keelson migrate"},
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
	for size, want := range map[int]error{1000: nil, 1001: ErrPacked} {
		if err := unpack(io.Discard, bytes.NewReader(make([]byte, size)), 1000); !errors.Is(err, want) {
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

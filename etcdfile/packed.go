package etcdfile

import (
	"bufio"
	"bytes"
	"compress/gzip"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"strings"
	"syscall"
)

// ErrPacked means that a file has another known format, such as zip. The error names the format, and says how to get the database.
var ErrPacked = errors.New("etcdfile: not a snapshot")

// UnpackLimit is the maximum uncompressed size of a gzip file, in bytes.
const UnpackLimit = 256 << 30

// form is a file format other than etcd's database. It is recognized by a signature near the start of the file.
type form struct {
	at     int    // offset of the signature
	mark   string // the signature
	name   string
	advice string // tells the user what to do; FILE is a placeholder for the file's path
}

var (
	// gzipForm is the form that Open unpacks by itself.
	gzipForm = form{0, "\x1f\x8b", "a gzip file", "gzip -dc < FILE > snapshot.db"}
	// tarForm is a tar archive. The tar command in its advice also works for a compressed archive.
	tarForm = form{257, "ustar", "a tar archive", "tar -xf FILE"}
)

// forms lists formats that contain snapshots or are mistaken for them. A database begins with eight zero bytes, and none of these
// formats does.
var forms = []form{
	gzipForm, tarForm,
	{0, "BZh", "a bzip2 file", "bzip2 -dc < FILE > snapshot.db"},
	{0, "\x28\xb5\x2f\xfd", "a zstd file", "zstd -dc < FILE > snapshot.db"},
	{0, "\xfd7zXZ\x00", "an xz file", "xz -dc < FILE > snapshot.db"},
	{0, "\x04\x22\x4d\x18", "an lz4 file", "lz4 -dc < FILE > snapshot.db"},
	{0, "7z\xbc\xaf\x27\x1c", "a 7-Zip archive", "7z x FILE"},
	{0, "PK\x03\x04", "a zip archive", "unzip FILE"},
	{0, "AAAAAAAAAAAEAAAA", "a base64 copy", "base64 -d < FILE > snapshot.db"},
	{0, "H4sI", "a base64 copy of a gzip file", "base64 -d < FILE > snapshot.db"},
	{0, "age-encryption.org/", "a file encrypted by age", "age -d -i KEY < FILE > snapshot.db"},
	{0, "-----BEGIN PGP MESSAGE", "a file encrypted by PGP", "gpg -d < FILE > snapshot.db"},
	{0, "Salted__", "a file encrypted by openssl", "openssl enc -d < FILE > snapshot.db, with the options that it was encrypted with"},
	{0, "SQLite format 3\x00", "an SQLite database, in which Keelson and kine keep their data", "keelson migrate makes a snapshot of that data"},
	{0, "<", "XML or HTML", "it may be the message of a server that refused a download: look at it, and download again"},
}

// headSize is how many bytes formOf needs. It is also enough for readHeader to check the first meta page.
const headSize = 512

// formOf returns the format of a file that begins with head, or nil if the file may be a database.
func formOf(head []byte) *form {
	for i, f := range forms {
		if len(head) >= f.at && bytes.HasPrefix(head[f.at:], []byte(f.mark)) {
			return &forms[i]
		}
	}
	return nil
}

// adviceFor returns f.advice with FILE replaced by path. The path is shell-quoted if necessary.
func (f *form) adviceFor(path string) string {
	if strings.ContainsAny(path, " \t\n'\"\\$&;|<>()*?[]`!#~") {
		path = "'" + strings.ReplaceAll(path, "'", `'\''`) + "'"
	}
	return strings.ReplaceAll(f.advice, "FILE", path)
}

// unpacked returns a file that holds the plain database. If the given file is not packed, unpacked returns that file.
//
// A gzip file is unpacked into a new temporary file, with bounded memory. The temporary file is unlinked, so it disappears when it is
// closed. If unpacking succeeds, the gzip file is closed. Otherwise the given file stays open.
func unpacked(file *os.File) (*os.File, error) {
	head, err := io.ReadAll(io.NewSectionReader(file, 0, headSize))
	if err != nil {
		return nil, err
	}
	switch form := formOf(head); {
	case form == nil:
		return file, nil
	case form.mark != gzipForm.mark:
		return nil, fmt.Errorf("%w: it is %s: %s", ErrPacked, form.name, form.adviceFor(file.Name()))
	}
	from, err := gunzip(file)
	if err != nil {
		return nil, err
	}
	out, err := os.CreateTemp("", "keelson-unpacked-*.db")
	if err != nil {
		return nil, err
	}
	if err := errors.Join(os.Remove(out.Name()), unpack(out, from, UnpackLimit)); err != nil {
		return nil, errors.Join(err, out.Close())
	}
	return out, file.Close()
}

// gunzip returns a reader of the unpacked content. It fails early if the first bytes do not look like a database.
func gunzip(file *os.File) (io.Reader, error) {
	z, err := gzip.NewReader(bufio.NewReaderSize(file, 1<<20))
	if err != nil {
		return nil, gzipError(err)
	}
	from := bufio.NewReaderSize(z, 1<<16)
	head, err := from.Peek(headSize)
	if err != nil && !errors.Is(err, io.EOF) {
		return nil, gzipError(err)
	}
	if inner := formOf(head); inner != nil {
		advice := gzipForm.adviceFor(file.Name()) + ", and then take snapshot.db"
		if inner.mark == tarForm.mark {
			advice = tarForm.adviceFor(file.Name())
		}
		return nil, fmt.Errorf("%w: it is a gzip file that contains %s: %s", ErrPacked, inner.name, advice)
	}
	if _, err := readHeader(bytes.NewReader(head), 0); err != nil {
		return nil, fmt.Errorf("it is a gzip file that does not contain a database: %w", err)
	}
	return from, nil
}

// unpack copies the unpacked content to out. It fails if the content exceeds the limit in bytes.
func unpack(out io.Writer, from io.Reader, limit int64) error {
	n, err := io.Copy(out, io.LimitReader(from, limit+1))
	disk := (*fs.PathError)(nil)
	switch {
	case errors.Is(err, syscall.ENOSPC):
		return fmt.Errorf("there is not enough space to unpack it in %s; set TMPDIR to another directory: %w", os.TempDir(), err)
	case errors.As(err, &disk):
		return err
	case err != nil:
		return gzipError(err)
	case n > limit:
		return fmt.Errorf("%w: it is a gzip file that unpacks to more than %d bytes", ErrPacked, limit)
	}
	return nil
}

func gzipError(err error) error {
	if errors.Is(err, io.ErrUnexpectedEOF) {
		return damaged("it is a gzip file that was cut off: take another copy")
	}
	return damaged("it is a gzip file that was altered: take another copy: %v", err)
}

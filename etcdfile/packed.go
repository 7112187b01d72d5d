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
	"syscall"
)

// UnpackLimit is the maximum uncompressed size of a gzip file, in bytes.
const UnpackLimit = 256 << 30

// gzipMagic begins a gzip file. A database begins with eight zero bytes.
const gzipMagic = "\x1f\x8b"

// unpacked returns a file that holds the plain database. If the given file is not compressed with gzip, unpacked returns that file.
//
// A gzip file is unpacked into a new temporary file, with bounded memory. The temporary file is unlinked, so it disappears when it is
// closed. If unpacking succeeds, the gzip file is closed. Otherwise the given file stays open.
func unpacked(file *os.File) (*os.File, error) {
	head, err := io.ReadAll(io.NewSectionReader(file, 0, int64(len(gzipMagic))))
	if err != nil || string(head) != gzipMagic {
		return file, err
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
	head, err := from.Peek(pageHeader + metaSize)
	if err != nil && !errors.Is(err, io.EOF) {
		return nil, gzipError(err)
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
		return fmt.Errorf("it is a gzip file that unpacks to more than %d bytes: unpack it yourself", limit)
	}
	return nil
}

func gzipError(err error) error {
	if errors.Is(err, io.ErrUnexpectedEOF) {
		return damaged("it is a gzip file that was cut off: take another copy")
	}
	return damaged("it is a gzip file that was altered: take another copy: %v", err)
}

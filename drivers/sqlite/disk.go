package sqlite

import (
	"io"
	"os"
	"sync/atomic"

	"github.com/keelson-io/keelson/internal/base/syncdir"
)

// disk provides the file operations that a save performs directly, not through SQLite. Tests replace it to inject faults.
type disk interface {
	create(path string) (diskFile, error)
	remove(path string) error
	syncDir(path string) error
}

type diskFile interface {
	io.ReaderAt
	io.WriterAt
	Truncate(size int64) error
	Sync() error
	Close() error
}

type osDisk struct{}

func (osDisk) create(path string) (diskFile, error) {
	return os.OpenFile(path, os.O_CREATE|os.O_TRUNC|os.O_RDWR, 0o600)
}
func (osDisk) remove(path string) error  { return os.Remove(path) }
func (osDisk) syncDir(path string) error { return syncdir.Strict(path) }

// written counts the bytes that all saves have written.
var written atomic.Uint64

// WALWritten returns the number of bytes written to databases and journals during saves. It covers all logs of the process.
func WALWritten() uint64 { return written.Load() }

func writeAt(f io.WriterAt, p []byte, at int64) error {
	n, err := f.WriteAt(p, at)
	written.Add(uint64(n))
	return err
}

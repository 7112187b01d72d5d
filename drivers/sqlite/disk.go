package sqlite

import (
	"io"
	"os"
	"sync/atomic"

	"github.com/keelson-io/keelson/internal/syncdir"
)

// disk is how a save reaches the disk, past SQLite. Tests put one in its place that fails.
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

// written counts the bytes that saves have written.
var written atomic.Uint64

// WALWritten returns how many bytes this process has written to keep its logs in their files: to the databases, and to
// the journals beside them. It says something of one log where that is the only one.
func WALWritten() uint64 { return written.Load() }

// writeAt writes and counts.
func writeAt(f io.WriterAt, p []byte, at int64) error {
	n, err := f.WriteAt(p, at)
	written.Add(uint64(n))
	return err
}

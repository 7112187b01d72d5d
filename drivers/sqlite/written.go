package sqlite

import (
	"io"
	"sync/atomic"
)

// written counts the bytes that all saves have written.
var written atomic.Uint64

// WALWritten returns the number of bytes written to databases and journals during saves. It covers all logs of the process.
func WALWritten() uint64 { return written.Load() }

func writeAt(f io.WriterAt, p []byte, at int64) error {
	n, err := f.WriteAt(p, at)
	written.Add(uint64(n))
	return err
}

package sqlite

import (
	"io"
	"sync/atomic"
)

// written counts the bytes that all saves have written. Tests and benchmarks read it.
var written atomic.Uint64

func writeAt(f io.WriterAt, p []byte, at int64) error {
	n, err := f.WriteAt(p, at)
	written.Add(uint64(n))
	return err
}

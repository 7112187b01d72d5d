package server

import (
	"fmt"
	"os"

	"golang.org/x/sys/unix"
)

// Uncache evicts the server's executable from the page cache, except for pages that a process has mapped.
//
// The kernel caches a freshly built file in large chunks. When a process touches one page of a chunk, the kernel maps the whole chunk.
// Without the eviction, this would add about 10 MB to the server's resident memory.
func (s Spec) Uncache() error {
	if err := Uncache(s.Binary); err != nil {
		return fmt.Errorf("the executable of %s: %w", s.Name, err)
	}
	return nil
}

// Uncache evicts a file from the page cache, so that the next reads come from the disk.
func Uncache(path string) error {
	f, err := os.Open(path)
	if err != nil {
		return err
	}
	defer f.Close()
	// Sync first, because the kernel cannot evict dirty pages.
	if err := f.Sync(); err != nil {
		return err
	}
	if err := unix.Fadvise(int(f.Fd()), 0, 0, unix.FADV_DONTNEED); err != nil {
		return fmt.Errorf("evict %s from the page cache: %w", path, err)
	}
	return nil
}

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
	f, err := os.Open(s.Binary)
	if err != nil {
		return fmt.Errorf("open the executable of %s: %w", s.Name, err)
	}
	defer f.Close()
	// Sync first, because the kernel cannot evict dirty pages.
	if err := f.Sync(); err != nil {
		return fmt.Errorf("write the executable of %s to disk: %w", s.Name, err)
	}
	if err := unix.Fadvise(int(f.Fd()), 0, 0, unix.FADV_DONTNEED); err != nil {
		return fmt.Errorf("have the executable of %s forgotten: %w", s.Name, err)
	}
	return nil
}

package server

import (
	"bufio"
	"fmt"
	"os"
	"strings"
	"syscall"
)

// releaseProgram drops the executable's pages from memory, and ignores errors.
//
// After package initialization nearly the whole file (about 28 MiB) is in memory, because the kernel maps the neighbours of each page
// that is used. Serving needs only a few pages, and the kernel maps those again from the page cache.
// Only unchanged read-only mappings are dropped, because only they can be read again from the file.
func releaseProgram() {
	program, err := os.Readlink("/proc/self/exe")
	if err != nil {
		return
	}
	f, err := os.Open("/proc/self/smaps")
	if err != nil {
		return
	}
	defer f.Close()
	var area mapping
	for lines := bufio.NewScanner(f); lines.Scan(); {
		line := lines.Text()
		if m, ok := parseMapping(line); ok {
			area = m
			continue
		}
		// Drop the mapping if it is read-only and unchanged. The "Anonymous:" line says how much of the mapping differs from the file.
		if anonymous, ok := strings.CutPrefix(line, "Anonymous:"); ok && area.path == program && area.perms[1] == '-' && strings.TrimSpace(anonymous) == "0 kB" {
			_, _, _ = syscall.Syscall(syscall.SYS_MADVISE, area.from, area.to-area.from, syscall.MADV_DONTNEED)
		}
	}
}

// mapping is an area of memory that /proc/self/smaps lists.
type mapping struct {
	from, to    uintptr
	perms, path string
}

func parseMapping(line string) (m mapping, ok bool) {
	fields := strings.Fields(line)
	if len(fields) < 6 || len(fields[1]) != 4 {
		return m, false
	}
	if _, err := fmt.Sscanf(fields[0], "%x-%x", &m.from, &m.to); err != nil {
		return m, false
	}
	m.perms, m.path = fields[1], strings.Join(fields[5:], " ")
	return m, true
}

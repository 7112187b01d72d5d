package pg

import (
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
)

// workingIn lists the processes whose working directory is dir.
func workingIn(dir string) []int {
	var pids []int
	links, _ := filepath.Glob("/proc/[0-9]*/cwd") // Glob fails only on an invalid pattern
	for _, link := range links {
		cwd, err := os.Readlink(link)
		if err != nil || strings.TrimSuffix(cwd, " (deleted)") != dir {
			continue // the process has exited or is unrelated
		}
		if pid, err := strconv.Atoi(filepath.Base(filepath.Dir(link))); err == nil {
			pids = append(pids, pid)
		}
	}
	return pids
}

// state returns the kernel's state letter for a process, or "" if the process is gone.
func state(pid int) string {
	stat, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
	if err != nil {
		return ""
	}
	_, after, _ := strings.Cut(string(stat), ") ") // the state follows "(name) "; PostgreSQL's program names contain no parenthesis
	return after[:min(1, len(after))]
}

package report

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"time"

	"golang.org/x/sys/unix"
)

// ErrNoDisk means that the directory is on an in-memory file system, where the figures would be meaningless.
var ErrNoDisk = errors.New("report: the data directory is not on a disk")

// Machine describes the computer that ran the benchmark.
type Machine struct {
	CPU        string        `json:"cpu"`
	Cores      int           `json:"cores"`
	MemoryGiB  float64       `json:"memory_gib"`
	Kernel     string        `json:"kernel"`
	Go         string        `json:"go"`
	Filesystem string        `json:"filesystem"`
	Fdatasync  time.Duration `json:"fdatasync_ns"` // median time to append and sync 4 KiB
}

// DescribeMachine reads /proc and measures the disk that holds dir.
func DescribeMachine(dir string) (Machine, error) {
	m := Machine{Cores: runtime.NumCPU(), Go: runtime.Version()}
	cpu, err := os.ReadFile("/proc/cpuinfo")
	if err != nil {
		return m, fmt.Errorf("describe the machine: %w", err)
	}
	m.CPU = value(string(cpu), "model name")
	memory, err := os.ReadFile("/proc/meminfo")
	if err != nil {
		return m, fmt.Errorf("describe the machine: %w", err)
	}
	var kib float64
	if _, err := fmt.Sscanf(value(string(memory), "MemTotal"), "%f kB", &kib); err != nil {
		return m, fmt.Errorf("describe the machine: memory: %w", err)
	}
	m.MemoryGiB = kib / (1 << 20)
	kernel, err := os.ReadFile("/proc/sys/kernel/osrelease")
	if err != nil {
		return m, fmt.Errorf("describe the machine: %w", err)
	}
	m.Kernel = strings.TrimSpace(string(kernel))
	if m.Filesystem, err = filesystem(dir); err != nil {
		return m, err
	}
	m.Fdatasync, err = fdatasync(dir)
	return m, err
}

// value returns the value of the first line of the form "name : value", or "" if text has no such line.
func value(text, name string) string {
	for line := range strings.Lines(text) {
		label, rest, ok := strings.Cut(line, ":")
		if ok && strings.TrimSpace(label) == name {
			return strings.TrimSpace(rest)
		}
	}
	return ""
}

func filesystem(dir string) (string, error) {
	var s unix.Statfs_t
	if err := unix.Statfs(dir, &s); err != nil {
		return "", fmt.Errorf("look at the file system of %s: %w", dir, err)
	}
	switch s.Type {
	case unix.TMPFS_MAGIC, unix.RAMFS_MAGIC:
		return "", fmt.Errorf("%w: %s", ErrNoDisk, dir)
	case unix.EXT4_SUPER_MAGIC:
		return "ext4", nil
	case unix.XFS_SUPER_MAGIC:
		return "xfs", nil
	case unix.BTRFS_SUPER_MAGIC:
		return "btrfs", nil
	case unix.OVERLAYFS_SUPER_MAGIC:
		return "overlay", nil
	}
	return fmt.Sprintf("file system %#x", s.Type), nil
}

// fdatasync returns the median time to append and sync 4 KiB, the minimum cost of a durable write.
func fdatasync(dir string) (time.Duration, error) {
	f, err := os.Create(filepath.Join(dir, "fdatasync"))
	if err != nil {
		return 0, fmt.Errorf("try the disk: %w", err)
	}
	defer os.Remove(f.Name())
	defer f.Close()
	took := make([]time.Duration, 101)
	page := make([]byte, 4<<10)
	for i := range took {
		begin := time.Now()
		if _, err := f.Write(page); err != nil {
			return 0, fmt.Errorf("try the disk: %w", err)
		}
		if err := unix.Fdatasync(int(f.Fd())); err != nil {
			return 0, fmt.Errorf("try the disk: %w", err)
		}
		took[i] = time.Since(begin)
	}
	slices.Sort(took)
	return took[len(took)/2], nil
}

func (m Machine) sentence(date time.Time) string {
	return fmt.Sprintf("Measured on %s: %s, %d cores, %.1f GiB, Linux %s, %s, %s (a 4 KiB append with fsync takes %.2f ms).",
		date.Format(time.DateOnly), m.CPU, m.Cores, m.MemoryGiB, m.Kernel, m.Go, m.Filesystem, m.Fdatasync.Seconds()*1e3)
}

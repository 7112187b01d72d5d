package disk

import (

	// This part of the package tells whether two files are on different mounts. It knows nothing of the rest of the project.
	//
	// A takeover puts a new store beside old data. If only the old data are mounted into a container, the store is lost with the container.
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"github.com/moby/sys/mountinfo"
	"golang.org/x/sys/unix"
)

// OnDifferentMounts reports whether two paths are on different mounts. It follows symlinks. It returns false if the kernel does not tell.
//
// Device numbers would not do. A bind mount may have its parent's device, and on overlayfs a file and its directory have different ones.
func OnDifferentMounts(a, b string) bool {
	first, second := id(a), id(b)
	return first != "" && second != "" && first != second
}

// id returns the ID of the path's mount, or "".
func id(path string) string {
	// Closing an ordinary descriptor would release the locks that SQLite holds on the file in this process.
	fd, err := unix.Open(path, unix.O_PATH|unix.O_CLOEXEC, 0)
	if err != nil {
		return ""
	}
	defer unix.Close(fd)
	info, _ := os.ReadFile(fmt.Sprint("/proc/self/fdinfo/", fd))
	for line := range strings.Lines(string(info)) {
		if number, ok := strings.CutPrefix(line, "mnt_id:"); ok {
			return strings.TrimSpace(number)
		}
	}
	return ""
}

// MountPoint is a line of /proc/self/mountinfo.
type MountPoint struct {
	// Device identifies the file system. Unlike the device of a file, it is the same for all subvolumes of btrfs and all of an overlay.
	Device string
	// Root is the folder of that file system which appears at Point. It is "/" unless the mount is a bind mount or a subvolume.
	Root, Point string
}

// MountTable says what is mounted, and what should be.
type MountTable struct {
	// Mounts has the later mounts last.
	Mounts []MountPoint
	// Wanted has the mount points of /etc/fstab.
	Wanted []string
}

// ReadMountTable returns the table of this process. It is empty if the system does not tell.
func ReadMountTable() MountTable {
	mounted, _ := mountinfo.GetMounts(nil)
	fstab, _ := os.ReadFile("/etc/fstab")
	return NewMountTable(mounted, string(fstab))
}

// NewMountTable returns the table for the kernel's mounts and the text of /etc/fstab.
func NewMountTable(mounted []*mountinfo.Info, fstab string) (t MountTable) {
	for _, m := range mounted {
		t.Mounts = append(t.Mounts, MountPoint{Device: fmt.Sprintf("%d:%d", m.Major, m.Minor), Root: m.Root, Point: m.Mountpoint})
	}
	for line := range strings.Lines(fstab) {
		if f := strings.Fields(line); len(f) > 2 && !strings.HasPrefix(f[0], "#") && filepath.IsAbs(f[1]) {
			t.Wanted = append(t.Wanted, filepath.Clean(unescape(f[1])))
		}
	}
	return t
}

// unescape replaces the octal escapes of /etc/fstab, such as \040 for a space.
func unescape(field string) string {
	if text, err := strconv.Unquote(`"` + field + `"`); err == nil {
		return text
	}
	return field
}

// Of returns the mount that has a path, which must be a result of Resolve. It returns the zero Mount if the table is empty.
func (t MountTable) Of(path string) (found MountPoint) {
	for _, m := range t.Mounts {
		if PathWithin(path, m.Point) && len(m.Point) >= len(found.Point) {
			found = m
		}
	}
	return found
}

// Has reports whether something is mounted at a point.
func (t MountTable) Has(point string) bool {
	return slices.ContainsFunc(t.Mounts, func(m MountPoint) bool { return m.Point == point })
}

// PathWithin reports whether a clean, absolute path is dir or lies below it.
func PathWithin(path, dir string) bool { return dir == "/" || strings.HasPrefix(path+"/", dir+"/") }

// ResolvePath returns an absolute path without symlinks. The end of the path need not exist.
func ResolvePath(path string) string {
	if abs, err := filepath.Abs(path); err == nil {
		path = abs
	}
	if resolved, err := filepath.EvalSymlinks(path); err == nil {
		return resolved
	}
	if parent := filepath.Dir(path); parent != path {
		return filepath.Join(ResolvePath(parent), filepath.Base(path))
	}
	return path
}

// NearestExisting returns an absolute path, or its nearest parent that is not missing.
func NearestExisting(path string) string {
	for ; path != filepath.Dir(path); path = filepath.Dir(path) {
		if _, err := os.Lstat(path); !errors.Is(err, os.ErrNotExist) {
			break
		}
	}
	return path
}

// IsInMemory reports whether a path is on tmpfs or ramfs. A simulated device counts as a disk, wherever it keeps its files.
func IsInMemory(path string) bool {
	var fs unix.Statfs_t
	if At(path) != nil || unix.Statfs(path, &fs) != nil {
		return false
	}
	return uint32(fs.Type) == unix.TMPFS_MAGIC || uint32(fs.Type) == unix.RAMFS_MAGIC
}

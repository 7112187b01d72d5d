package destination

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"

	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/owner"
)

// This file keeps a Directory from using the disk below a mount point. After a power cut, a server may start before its NAS does. The bare
// mount point would look like a backup that was deleted, and the server would begin another one there.

// NotMountedError means that the disk or share of a directory is not mounted.
type NotMountedError struct {
	Point string
	// InFstab is set if /etc/fstab lists the point. Otherwise the directory was seen on a file system that was mounted there.
	InFstab bool
}

func (e *NotMountedError) Error() string {
	if e.InFstab {
		return "the disk or share that /etc/fstab lists for " + e.Point + " is not mounted"
	}
	return "the disk or share that was at " + e.Point + " is not mounted"
}

// mountGuard knows the mount point of a directory.
type mountGuard struct {
	// strict is set for a writer. A reader may use the files below a mount point, because they may be the only copy of a backup.
	strict bool
	// note is the file that has the directory's path and its mount point, on a line each. Without a note, seen has that text.
	note string
	seen atomic.Value
}

// RememberMountIn names a file on the server's own disk, by which d knows its mount point after a restart. Call it before the first use of d.
func (d *Directory) RememberMountIn(note string) { d.mount.note = note }

// MountCheck returns Directory.CheckMount for a server's directory. The result accepts any bucket. The note is that of RememberMountIn,
// and may be "". storeDirs are those of OpenTarget.
func (d Destination) MountCheck(note string, storeDirs ...string) func() error {
	if d.Dir() == "" {
		return func() error { return nil }
	}
	dir := NewWriteDir(d.path).Beside(storeDirs...)
	dir.RememberMountIn(note)
	return dir.CheckMount
}

// CheckMount returns a *NotMountedError if the directory belongs on a disk or share that is not mounted. It may hang if a share does.
func (d *Directory) CheckMount() error {
	if disk.At(d.path) != nil || disk.At(d.mount.note) != nil { // the kernel knows nothing of a simulated disk
		return nil
	}
	empty := !hasEntries(d.path) // first, because it may trigger an automount
	if !empty && !d.mount.strict {
		return nil
	}
	return d.checkMountIn(disk.ReadMountTable(), empty)
}

func (d *Directory) checkMountIn(table disk.MountTable, empty bool) error {
	dir := disk.ResolvePath(d.path)
	on := table.Of(dir)
	if on.Device == "" {
		return nil
	}
	own := d.ownPaths()
	// The server runs, so a disk that has its own files is there.
	hasOwn := func(point string) bool {
		return slices.ContainsFunc(own, func(path string) bool { return disk.PathWithin(path, point) })
	}
	if point := d.wantedPoint(table, dir); point != "" && !hasOwn(point) {
		return &NotMountedError{Point: point, InFstab: true}
	}
	local := slices.ContainsFunc(own, func(path string) bool { return table.Of(path).Device == on.Device })
	if was := d.rememberedPoint(); was != "" && disk.PathWithin(dir, was) && !hasOwn(was) {
		// One sign alone has harmless causes: the share may be mounted further up now, or the data may have moved to its disk. A container
		// always has a mount at the point, which may show the bare folder of its host.
		vanished := !disk.PathWithin(on.Point, was)
		if vanished && local || empty && (vanished || local) {
			return &NotMountedError{Point: was}
		}
	}
	if !local {
		d.rememberPoint(on.Point)
	}
	return nil
}

// ownPaths returns paths on the server's own disks, without symlinks.
func (d *Directory) ownPaths() []string {
	own := []string{"/"}
	for _, path := range append([]string{d.mount.note}, d.objects.stores...) {
		if path != "" {
			own = append(own, disk.ResolvePath(path))
		}
	}
	return own
}

// wantedPoint returns a point of /etc/fstab that lacks its mount, and would have the directory. It touches no other point, which may hang.
func (d *Directory) wantedPoint(table disk.MountTable, dir string) string {
	given, _ := filepath.Abs(d.path) // dir is enough after an error
	for _, point := range table.Wanted {
		if point == "/" || !disk.PathWithin(dir, point) && !disk.PathWithin(given, point) {
			continue
		}
		// A mount further down has the directory anyway, and is all that a container may see.
		if point = disk.ResolvePath(point); disk.PathWithin(dir, point) && !disk.PathWithin(table.Of(dir).Point, point) {
			return point
		}
	}
	return ""
}

// rememberedPoint returns "" if the note is missing, or is about another directory. The folders of a host's stores share the note of their parent.
func (d *Directory) rememberedPoint() string {
	text, _ := d.mount.seen.Load().(string)
	if data, err := os.ReadFile(d.mount.note); err == nil {
		text = string(data)
	}
	if dir, point, ok := strings.Cut(text, "\n"); ok && disk.PathWithin(filepath.Clean(d.String()), filepath.Clean(dir)) {
		return strings.TrimSuffix(point, "\n")
	}
	return ""
}

func (d *Directory) rememberPoint(point string) {
	if d.rememberedPoint() == point {
		return
	}
	if text := d.String() + "\n" + point + "\n"; d.mount.note == "" {
		d.mount.seen.Store(text)
	} else {
		_ = owner.WriteFile(d.mount.note, []byte(text), 0o600) // a new server has no directory yet, and the next check tries again
	}
}

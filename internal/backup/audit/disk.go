package audit

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/remedy"
)

// Disk finds a backup directory that is not on a disk of its own.
type Disk struct {
	// Dir is the destination, or "" for a bucket. DataDirs hold the live data.
	Dir      string
	DataDirs []string
	// Elsewhere returns the steps that give the store another destination.
	Elsewhere func() []remedy.Step

	// apart is the point at which a disk of its own was last seen, or "".
	apart string
}

// diskTime is how long a check waits for a share. The Auditor reports one that hangs.
const diskTime = time.Second

// Check returns a check that calls Look. While a look hangs, the check returns the result of the one before.
func (d *Disk) Check() condition.Check {
	var last atomic.Pointer[[]condition.Condition]
	last.Store(new([]condition.Condition))
	turn := make(chan struct{}, 1)
	return func(ctx context.Context) []condition.Condition {
		select {
		case turn <- struct{}{}:
		default:
			return *last.Load()
		}
		done := make(chan struct{})
		go func() {
			last.Store(new(d.Look()))
			<-turn
			close(done)
		}()
		select {
		case <-done:
		case <-ctx.Done():
		case <-time.After(diskTime):
		}
		return *last.Load()
	}
}

// Look returns backup_unmounted, backup_same_disk or nothing. The directories need not exist. Calls must not overlap.
func (d *Disk) Look() []condition.Condition {
	simulated := func(path string) bool { return disk.At(path) != nil }
	if d.Dir == "" || simulated(d.Dir) || slices.ContainsFunc(d.DataDirs, simulated) {
		return nil
	}
	dir := disk.ResolvePath(d.Dir) // first, because it may trigger an automount
	return d.judge(disk.ReadMountTable(), dir)
}

// judge takes the directory without symlinks.
func (d *Disk) judge(table disk.MountTable, dir string) []condition.Condition {
	on := table.Of(dir)
	if on.Device == "" {
		return nil
	}
	var data []string // the directories on the same file system
	for _, path := range d.DataDirs {
		path = disk.ResolvePath(path)
		if table.Of(path).Device == on.Device {
			data = append(data, path)
		}
	}
	local := len(data) > 0 || on.Device == table.Of("/").Device
	if point := d.wantedPoint(table, dir); point != "" {
		return d.unmounted(dir, missingMount{point: point, inFstab: true})
	}
	if !local {
		d.apart = on.Point
		return nil
	}
	if d.apart != "" && disk.PathWithin(dir, d.apart) {
		return d.unmounted(dir, missingMount{point: d.apart, seen: true})
	}
	point := usualPoint(dir, on)
	// On the root's disk, with the data elsewhere, the backup is safe whatever its name. A container's root has no disk, and vanishes.
	atRisk := len(data) > 0 || strings.HasPrefix(on.Device, "0:")
	if point != "" && atRisk && !slices.ContainsFunc(data, func(path string) bool { return disk.PathWithin(path, point) }) {
		return d.unmounted(dir, missingMount{point: point})
	}
	if len(data) == 0 {
		return nil
	}
	return []condition.Condition{{
		Name: condition.BackupSameDisk, Plan: remedy.Do(d.Elsewhere()...),
		Text: fmt.Sprintf("the backup in %s is on the same disk as the data, so losing that disk loses both", dir),
	}}
}

// wantedPoint returns a point of /etc/fstab that lacks its mount, and would have the directory. It touches no other point, which may hang.
func (d *Disk) wantedPoint(table disk.MountTable, dir string) string {
	given, _ := filepath.Abs(d.Dir) // dir is enough after an error
	for _, point := range table.Wanted {
		if point == "/" || !disk.PathWithin(dir, point) && !disk.PathWithin(given, point) {
			continue
		}
		// A mount further down has the directory anyway, and is all that a container may see.
		point = disk.ResolvePath(point)
		mountedFurtherDown := disk.PathWithin(table.Of(dir).Point, point)
		if disk.PathWithin(dir, point) && !table.Has(point) && !mountedFurtherDown {
			return point
		}
	}
	return ""
}

// usualPoint returns the folder of /mnt or /media that has the directory, unless somebody has mounted something there on purpose.
// A container's bind mount of the host's own bare folder does not count as that.
func usualPoint(dir string, on disk.MountPoint) string {
	for _, top := range []string{"/mnt", "/media"} {
		if !disk.PathWithin(dir, top) || disk.PathWithin(on.Point, top) && !strings.Contains(on.Root+"/", top+"/") {
			continue
		}
		name, _, _ := strings.Cut(strings.TrimPrefix(dir[len(top):], "/"), "/")
		return filepath.Join(top, name)
	}
	return ""
}

// missingMount is a point at which nothing is mounted. Without inFstab and seen, only its name suggests a mount.
type missingMount struct {
	point         string
	inFstab, seen bool
}

func (d *Disk) unmounted(dir string, m missingMount) []condition.Condition {
	c := condition.Condition{
		Name: condition.BackupUnmounted, Text: "nothing is mounted at " + m.point,
		Causes: []condition.Name{condition.BackupFailing, condition.BackupLate, condition.BackupLost, condition.BackupNotShared},
	}
	mount := remedy.Mount("the backup's disk or share", m.point)
	switch {
	case m.inFstab:
		c.Text += ", although /etc/fstab lists it"
		mount.Words = remedy.Words{"mount", m.point}
	case m.seen:
		c.Text += " any more"
	}
	if entries, _ := os.ReadDir(dir); len(entries) == 0 {
		c.Text += ", so the backup in " + dir + " would fail, or go to this machine's own disk"
		c.Plan = remedy.Do(mount)
	} else {
		c.Text += ", so the backup in " + dir + " goes to this machine's own disk, and would be lost with it"
		c.Plan = remedy.Do(remount(dir, mount)...)
	}
	if !m.inFstab && !m.seen {
		c.Plan[0].If = "a disk or a share belongs there"
		c.Plan = c.Plan.OrIf("none belongs there", d.Elsewhere()...)
	}
	return []condition.Condition{c}
}

// remount returns the steps that mount a disk, and bring the backups along that the mount would hide. The files of a backup never
// change, and have unique names. So the two directories can be merged.
func remount(dir string, mount remedy.Step) []remedy.Step {
	aside := mount.Target + ".unmounted"
	script := func(purpose string, commands ...remedy.Words) remedy.Step {
		var lines []string
		for _, words := range commands {
			lines = append(lines, words.String())
		}
		return remedy.Run(purpose, "sh", "-c", strings.Join(lines, " && "))
	}
	return []remedy.Step{
		remedy.Stop(),
		script("set aside the backups that the mount would hide", remedy.Words{"mv", "-T", dir, aside}, remedy.Words{"mkdir", "-p", mount.Target}),
		mount,
		script("add them to the mounted backup",
			remedy.Words{"mkdir", "-p", dir}, remedy.Words{"cp", "-au", aside + "/.", dir}, remedy.Words{"rm", "-r", aside}),
		remedy.Start(),
	}
}

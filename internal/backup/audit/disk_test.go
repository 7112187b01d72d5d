package audit

import (
	"strings"
	"testing"

	"github.com/moby/sys/mountinfo"

	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/server/remedy"
)

func TestDisk(t *testing.T) {
	const (
		root    = "1 0 8:1 / / rw\n"
		overlay = "1 0 0:40 / / rw\n2 1 8:1 /volumes/data /k/data rw\n"
		same    = "backup_same_disk"
	)
	// Each line of a case has the first six fields of /proc/self/mountinfo.
	table := func(lines, fstab string) disk.MountTable {
		var whole string
		for line := range strings.Lines(lines) {
			whole += strings.TrimSpace(line) + " - type source rw\n"
		}
		mounted, err := mountinfo.GetMountsFromReader(strings.NewReader(whole), nil)
		if err != nil {
			t.Fatal(err)
		}
		return disk.NewMountTable(mounted, fstab)
	}
	for _, c := range []struct{ name, dir, data, before, mountinfo, fstab, want string }{
		{name: "one disk", dir: "/k/b", mountinfo: root, want: same},
		{name: "a disk of its own", dir: "/k/b", mountinfo: root + "2 1 8:17 / /k/b rw"},
		{name: "the root's disk, with the data elsewhere", dir: "/k/b", mountinfo: root + "2 1 8:17 / /k/data rw"},
		{name: "subvolumes", dir: "/k/b", mountinfo: "1 0 0:30 /@ / rw\n2 1 0:30 /@b /k/b rw", fstab: "x /k/b btrfs", want: same},
		{name: "the sandbox", dir: "/k/b", mountinfo: root + "2 1 8:1 /k/data /k/data rw", want: same},
		{name: "in fstab", dir: "/k/a b/c", mountinfo: root, fstab: "x / ext4\nx none swap\nnas:/x /k/a\\040b/ nfs", want: "/k/a b"},
		{name: "in fstab, and mounted", dir: "/k/a b/c", mountinfo: root + `2 1 0:50 / /k/a\040b rw`, fstab: `nas:/x /k/a\040b nfs`},
		{name: "a comment and a neighbour", dir: "/k/bb", mountinfo: root, fstab: "#x /k/bb nfs\nx /k/b nfs", want: same},
		{name: "below /mnt", dir: "/mnt/k/b", mountinfo: root, want: "/mnt/k"},
		{name: "below /mnt, with the data elsewhere", dir: "/mnt/k/b", mountinfo: root + "2 1 8:17 / /k/data rw"},
		{name: "below /media", dir: "/media/k/b", mountinfo: root, want: "/media/k"},
		{name: "below a mounted /mnt", dir: "/mnt/k/b", mountinfo: root + "2 1 0:50 / /mnt rw"},
		{name: "on the data's disk in /mnt", dir: "/mnt/k/b", data: "/mnt/k/data", mountinfo: root + "2 1 8:17 / /mnt/k rw", want: same},
		{name: "beside the data in /mnt", dir: "/mnt/k/b", data: "/mnt/k/data", mountinfo: root, want: same},
		{name: "a container's volume", dir: "/mnt/k/b", mountinfo: overlay + "3 1 8:1 /volumes/b /mnt/k rw", want: same},
		{name: "a container with the host's bare folder", dir: "/mnt/k/b", mountinfo: overlay + "3 1 8:1 /mnt/k /mnt/k rw", want: "/mnt/k"},
		{name: "a container without its volume", dir: "/mnt/k/b", mountinfo: overlay, want: "/mnt/k"},
		{name: "unmounted meanwhile", dir: "/k/b/c", before: root + "2 1 0:50 / /k/b rw", mountinfo: root, want: "/k/b"},
		{name: "no table", dir: "/mnt/k/b"},
	} {
		d := Disk{Dir: c.dir, DataDirs: []string{"/k/data"}, Elsewhere: func() []remedy.Step { return nil }}
		if c.data != "" {
			d.DataDirs[0] = c.data
		}
		d.judge(table(c.before, ""), c.dir)
		got := ""
		for _, found := range d.judge(table(c.mountinfo, c.fstab), c.dir) {
			got = string(found.Name)
			for _, step := range found.Plan.Steps() {
				got = step.Target
			}
		}
		if got != c.want {
			t.Errorf("%s: got %q, want %q", c.name, got, c.want)
		}
	}
}

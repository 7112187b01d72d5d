package destination

import (
	"cmp"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/moby/sys/mountinfo"

	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/test/kit/assert"
)

func TestCheckMount(t *testing.T) {
	const (
		root    = "1 0 8:1 / / rw\n"
		share   = "9 1 0:50 / /k/b rw\n"
		overlay = "1 0 0:40 / / rw\n2 1 8:1 /volumes/data /k/data rw\n"
	)
	// Each line of a case has the first six fields of /proc/self/mountinfo.
	table := func(lines, fstab string) disk.MountTable {
		var whole string
		for line := range strings.Lines(lines) {
			whole += strings.TrimSpace(line) + " - type source rw\n"
		}
		mounted, err := mountinfo.GetMountsFromReader(strings.NewReader(whole), nil)
		assert.OK(t, err)
		return disk.NewMountTable(mounted, fstab)
	}
	for _, c := range []struct {
		name, dir, before, now, fstab, want string
		empty                               bool
	}{
		{name: "one disk", before: root, now: root, empty: true},
		{name: "an emptied share", before: root + share, now: root + share, empty: true},
		{name: "a subvolume", now: "1 0 0:30 /@ / rw\n2 1 0:30 /@b /k/b rw", fstab: "x /k/b btrfs"},
		{name: "in fstab", dir: "/k/a b/c", now: root, fstab: "x / ext4\nx none swap\nnas:/x /k/a\\040b/ nfs", want: "/k/a b"},
		{name: "in fstab, and mounted", dir: "/k/a b/c", now: root + `2 1 0:50 / /k/a\040b rw`, fstab: `nas:/x /k/a\040b nfs`},
		{name: "in fstab, with the data below it too", now: root, fstab: "x /k ext4"},
		{name: "a comment and a neighbour", dir: "/k/bb", now: root, fstab: "#x /k/bb nfs\nx /k/b nfs"},
		{name: "below /mnt", dir: "/mnt/k/b", now: root, empty: true},
		{name: "unmounted", before: root + share, now: root, empty: true, want: "/k/b"},
		{name: "unmounted above an old backup", before: root + share, now: root, want: "/k/b"},
		{name: "unmounted above another disk", dir: "/m/b/c", before: root + "2 1 0:50 / /m/b rw", now: root + "2 1 8:17 / /m rw", empty: true, want: "/m/b"},
		{name: "mounted further up", dir: "/m/b/c", before: root + "2 1 0:50 /b /m/b rw", now: root + "2 1 0:50 / /m rw"},
		{name: "the data has moved to that disk", before: root + share, now: root + share + "2 1 0:50 /data /k/data rw"},
		{name: "an emptied folder beside the data", dir: "/k/b", before: root + "2 1 8:17 / /k rw\n3 1 8:1 /d /k/data rw", now: root + "2 1 8:17 / /k rw", empty: true},
		{name: "a container with the host's bare folder", before: overlay + share, now: overlay + "3 1 8:1 /mnt/k /k/b rw", empty: true, want: "/k/b"},
		{name: "no table", before: root + share, empty: true},
	} {
		note := filepath.Join(t.TempDir(), "note")
		start := func() *Directory {
			d := NewWriteDir(cmp.Or(c.dir, "/k/b/c")).Beside("/k/data")
			d.RememberMountIn(note)
			return d
		}
		assert.OK(t, start().checkMountIn(table(c.before, ""), false))
		got := ""
		if unmounted, ok := errors.AsType[*NotMountedError](start().checkMountIn(table(c.now, c.fstab), c.empty)); ok {
			got = unmounted.Point
		}
		if got != c.want {
			t.Errorf("%s: got %q, want %q", c.name, got, c.want)
		}
	}

	// A host's new store has never seen the share.
	note, host, store := filepath.Join(t.TempDir(), "note"), NewWriteDir("/k/b"), NewWriteDir("/k/b/blue")
	host.RememberMountIn(note)
	store.RememberMountIn(note)
	assert.OK(t, host.checkMountIn(table(root+share, ""), false))
	if err := store.checkMountIn(table(root, ""), true); !errors.As(err, new(*NotMountedError)) {
		t.Errorf("the folder of a new store gets %v", err)
	}
}

// Neither a backup nor a witness may take a bare mount point for an empty share, or leave a file there.
func TestBareMountPointIsNotUsed(t *testing.T) {
	for _, below := range []string{".", "keelson"} {
		ctx, point, note := t.Context(), disk.ResolvePath(t.TempDir()), filepath.Join(t.TempDir(), "note")
		d := NewWriteDir(filepath.Join(point, below))
		d.RememberMountIn(note)
		d.rememberPoint(point)
		_, listErr := d.List(ctx)
		_, auditErr := d.ReadOnly().List(ctx)
		_, readErr := d.ReadObject(ctx, "a/name", 0, 1)
		_, recordErr := d.ReadSmallObject(ctx, "a/name", 1)
		_, recordsErr := d.ListCreated("a", nil)
		for i, err := range []error{
			listErr, auditErr, readErr, recordErr, recordsErr, ListObjects(ctx, d, "", nil), d.RemoveObject(ctx, "a/name"),
			d.Put(ctx, Snapshot{}, strings.NewReader("")), d.PutObject(ctx, "a/name", nil), d.MakeShared(), d.CreateObject(ctx, "a/name", nil),
		} {
			if !errors.As(err, new(*NotMountedError)) {
				t.Errorf("call %d in %s: got %v", i, below, err)
			}
		}
		entries, err := os.ReadDir(point)
		assert.OK(t, err)
		assert.Equal(t, len(entries), 0)

		assert.OK(t, os.Remove(note)) // the share is gone for good
		assert.OK(t, d.PutObject(ctx, "a/name", nil))
	}
}

package cli

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/test/kit/assert"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

// TestSecondRestoreRaisesAgain restores from places that show an earlier restore. Its clients have seen revisions above the clock's floor.
func TestSecondRestoreRaisesAgain(t *testing.T) {
	slow.Test(t)
	const seen, raised = 500_000_000_000_050, `"revision":5000010` // the drift decides the other digits
	old := contents(t, snapshotFile(t, 1, plain()))
	place := backupOfThreeKeys(t)
	first := addScheduled(t, place, destination.Snapshot{Revision: 2}, old)
	later := destination.Snapshot{Revision: seen, Mark: destination.Accepted}
	addScheduled(t, place, later, nil)
	link := newPath(t)
	assert.OK(t, os.Symlink(first, link))
	assert.OK(t, os.WriteFile(first+".gz", gzipOf(t, first), 0o600))
	object := "s3://bucket/shop/" + filepath.Base(first)
	for _, from := range []string{first, link, first + ".gz", place, place + " --to 3", place + " --timeline 1", object + serveAsBucket(t, place, "shop/keelson-")} {
		wantOutput(t, nil, "restore -w json --data-dir "+newPath(t)+" --from "+from, 0, raised)
		wantOutput(t, nil, "restore --dry-run --new-revision 1000000004 --from "+from, 1, "too low")
	}
	wantOutput(t, nil, "restore -w json --dry-run --from "+object+serveAsBucket(t, place, "shop/continuous/"), 0, "cannot be listed")
	wantOutput(t, nil, "snapshot restore -w json --data-dir "+newPath(t)+" "+first, 0, `"revision":2,`)

	url, _ := serveWith(t, "--restore-if-empty --backup-to "+place)
	wantOutput(t, endpointEnviron(url), "get k4 -w json", 0, raised)

	hostsPlace := t.TempDir()
	host := startHost(t, "--backup-continuous=10ms", "--backup-to="+hostsPlace)
	folder := filepath.Join(hostsPlace, host.create("red").Id)
	nt.AwaitBackup(t, folder, host.put("red", "v"))
	host.want(0, raised, "store restore red -w json --dry-run --from %s", place)
	addScheduled(t, folder, later, nil)
	host.want(0, raised, "store restore red -w json --dry-run --to latest")
}

func TestMembersRestoreOneSnapshotToOneRevision(t *testing.T) {
	place := t.TempDir()
	file := addScheduled(t, place, destination.Snapshot{Revision: 4}, contents(t, snapshotFile(t, 3, plain())))
	const member = "restore --initial-cluster m1=http://127.0.0.1:1,m2=http://127.0.0.1:2,m3=http://127.0.0.1:3 " +
		"--name m%d --initial-advertise-peer-urls http://127.0.0.1:%[1]d --data-dir %s %s"
	forOthers := "--from=" + file + " --new-revision=1000000004"
	runLine(t, 0, forOthers, member, 1, newPath(t), "--from "+place)
	runLine(t, 0, "at revision 1000000004", member, 2, newPath(t), forOthers)
	addScheduled(t, place, destination.Snapshot{Revision: 1000000009}, nil) // the first two run already
	runLine(t, 0, "at revision 1000000004", member, 3, newPath(t), forOthers)
	raised := lineage.Adopt(7, 4).Restore(1000000004).Point()
	floored := addScheduled(t, place, destination.Snapshot{Revision: 9_000_000_000_000}, nil) // they have taken the floor
	assert.OK(t, os.WriteFile(strings.TrimSuffix(floored, ".db")+".at-"+raised.String(), nil, 0o600))
	runLine(t, 0, "at revision 1000000004", member, 3, newPath(t), forOthers)
	addScheduled(t, place, destination.Snapshot{Revision: 2000000009}, nil) // they were restored again
	runLine(t, 1, "too low", member, 3, newPath(t), forOthers)
}

package cli

import (
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/etcdtest"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/pg"
)

// servesAbove starts a server, and checks that a client which has seen a revision must list again. It returns the revision after 50 writes.
func servesAbove(t *testing.T, flags string, seen int64) (last int64) {
	t.Helper()
	url, _ := serveWith(t, flags)
	c := nt.ClientAs(t, "", url)
	if first := etcdtest.Create(t, c, "first", "v"); first <= seen {
		t.Fatalf("a write gets revision %d, and clients have seen %d", first, seen)
	}
	if seen > 0 {
		_, err := c.Get(t.Context(), "first", clientv3.WithRev(seen))
		assert.Fails(t, err, rpctypes.ErrCompacted.Error())
	}
	for i := range 49 {
		last = etcdtest.Create(t, c, fmt.Sprint("more/", i), "v")
	}
	return last
}

func TestSameSnapshotIsRestoredTwice(t *testing.T) {
	file, seen := snapshotFile(t, 4, plain()), int64(5)
	for range 2 {
		dir := newPath(t)
		runLine(t, 0, "Restored", "restore --from %s --data-dir %s", file, dir)
		seen = servesAbove(t, "--data-dir="+dir, seen)
	}
	runLine(t, 1, "below 2^53", "restore --from %s --data-dir %s --new-revision %d", file, newPath(t), int64(1)<<53)
}

func TestServerInMemoryGoesOnAboveItsLastRun(t *testing.T) {
	servesAbove(t, "--datastore=memory:", servesAbove(t, "--datastore=memory:", 0))
}

func TestMigrationFromBackupRaises(t *testing.T) {
	slow.Test(t)
	place, dir, kine := backupOfThreeKeys(t), newPath(t), "kine+sqlite:"+filepath.Join(t.TempDir(), "state.db")
	const seen = 500_000_000_000_000 // above the clock's floor
	addScheduled(t, place, destination.Snapshot{Revision: seen, Mark: destination.Accepted}, nil)
	from := "migrate --yes --at 3 --from " + place
	runLine(t, 0, "raised and compacted", "%s --to dir:%s", from, dir)
	runLine(t, 0, "", "migrate --check --at 3 --from %s --to dir:%s", place, dir)
	servesAbove(t, "--data-dir="+dir, seen)

	runLine(t, 0, "equal", "%s --to %s", from, kine)
	dir = newPath(t)
	runLine(t, 0, "equal", "migrate --yes --from %s --to dir:%s", kine, dir)
	servesAbove(t, "--data-dir="+dir, seen)

	// A snapshot is no store yet. It keeps the revision, and so does snapshot restore.
	file := newPath(t)
	runLine(t, 0, "equal", "%s --to snapshot:%s", from, file)
	dir = newPath(t)
	runLine(t, 0, "", "snapshot restore %s --data-dir %s", file, dir)
	assert.Equal(t, servesAbove(t, "--data-dir="+dir, 0), 53)
}

func TestSameSnapshotIsMigratedTwice(t *testing.T) {
	file, seen := snapshotFile(t, 4, plain()), int64(5)
	for _, from := range []string{file, "snapshot:" + file} {
		dir := newPath(t)
		runLine(t, 0, "equal", "migrate --from %s --to dir:%s", from, dir)
		runLine(t, 0, "", "migrate --check --from %s --to dir:%s", from, dir)
		seen = servesAbove(t, "--data-dir="+dir, seen)
	}
}

func TestMigrationLooksBesideASnapshot(t *testing.T) {
	const seen = 500_000_000_000_000 // above the clock's floor
	place, dir := newPath(t), newPath(t)
	file := addScheduled(t, place, destination.Snapshot{Revision: 4}, nt.Must[[]byte](t)(os.ReadFile(snapshotFile(t, 3, plain()))))
	addScheduled(t, place, destination.Snapshot{Revision: seen}, nil)
	runLine(t, 0, "equal", "migrate --from %s --to dir:%s", file, dir)
	servesAbove(t, "--data-dir="+dir, seen)

	// Each member must get the same log, although its copy of the file may have other neighbours.
	runLine(t, 0, "revision 1000000004,", "migrate --from %s --initial-cluster m1=http://127.0.0.1:1,m2=http://127.0.0.1:2 "+
		"--name m1 --initial-advertise-peer-urls http://127.0.0.1:1 --to dir:%s", file, newPath(t))
}

func TestMigrationFromRestoredDumpRaises(t *testing.T) {
	slow.Test(t)
	db := pg.RunService(t)
	write := func() int64 {
		s := nt.Begin(t, nt.EqualOptions(t, db.URL()))
		defer func() { assert.OK(t, s.Stop()) }()
		return nt.Must[*clientv3.PutResponse](t)(nt.ClientAs(t, "", s.Ready(t).Address()).Put(t.Context(), "k", "v")).Header.Revision
	}
	write()
	putBack := db.Dump()
	seen, dir := write(), newPath(t)
	runLine(t, 0, "equal", "migrate --from %s --to dir:%s", db.URL(), dir)
	assert.Equal(t, servesAbove(t, "--data-dir="+dir, 0) < lineage.RestoreDistance, true)

	putBack()
	dir = newPath(t)
	runLine(t, 0, "promoted or restored", "migrate --from %s --to dir:%s", db.URL(), dir)
	servesAbove(t, "--data-dir="+dir, seen+lineage.RestoreDistance)
}

func TestMigrationOverUsedStoreRaises(t *testing.T) {
	slow.Test(t)
	h, file := startHost(t), snapshotFile(t, 6, plain())
	h.create("red")
	dir := newPath(t)
	runLine(t, 0, "", "snapshot restore %s --data-dir %s", file, dir)
	h.want(0, "equal", "migrate --from dir:%s --to store:red", dir)
	assert.Equal(t, h.all("red").Header.Revision, 7)
	seen := h.put("red", "v")
	h.want(0, "raised and compacted", "migrate --from dir:%s --to store:red --replace", dir)
	if r := h.all("red"); r.Header.Revision <= seen || len(r.Kvs) != 6 {
		t.Errorf("the store has %d keys at revision %d, and clients have seen %d", len(r.Kvs), r.Header.Revision, seen)
	}
}

// Nothing but the backup may decide the log of a member, although the commands run at different times.
func TestMembersRestoreWithoutTheClock(t *testing.T) {
	file := snapshotFile(t, 3, plain())
	for member := 1; member <= 2; member++ {
		out := runLine(t, 0, "", "restore -w json --from %s --initial-cluster m1=http://127.0.0.1:1,m2=http://127.0.0.1:2 "+
			"--name m%d --initial-advertise-peer-urls http://127.0.0.1:%[2]d --data-dir %s", file, member, newPath(t))
		var got struct{ Revision int64 }
		assert.OK(t, json.NewDecoder(strings.NewReader(out.stdout)).Decode(&got))
		assert.Equal(t, got.Revision, 1_000_000_004)
	}
}

// The manual of 0.6 starts a cluster this way.
func TestMembersMigrateWithoutTheClock(t *testing.T) {
	file := snapshotFile(t, 3, plain())
	for member := 1; member <= 2; member++ {
		dir := newPath(t)
		runLine(t, 0, "revision 1000000004,", "migrate --from %s --initial-cluster m1=http://127.0.0.1:1,m2=http://127.0.0.1:2 "+
			"--name m%d --initial-advertise-peer-urls http://127.0.0.1:%[2]d --to dir:%s", file, member, dir)
		assert.Equal(t, datadir.UnraisedAt(dir), 1_000_000_004)
	}
}

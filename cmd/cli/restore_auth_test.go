package cli

import (
	"errors"
	"os"
	"path/filepath"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/etcdtest"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

const opensStore = "the restored data has authentication off"

// backupWithLateAuth returns a backup that has authentication off at revision 2, and on at revision 4.
func backupWithLateAuth(t *testing.T) (place string) {
	place = t.TempDir()
	c, stop := serveBackedUp(t, t.TempDir(), place)
	nt.AwaitBackup(t, place, 1)
	etcdtest.Create(t, c, "a", "v")
	etcdtest.Create(t, c, "b", "v")
	nt.Users(t, c.Endpoints()[0])
	nt.AwaitBackup(t, place, etcdtest.Create(t, nt.ClientAs(t, "root", c.Endpoints()[0]), "c", "v"))
	assert.OK(t, stop())
	return place
}

func TestRestoreAsksBeforeItOpensTheStore(t *testing.T) {
	place := backupWithLateAuth(t)
	for _, line := range []string{"restore --from %s --to %d --data-dir %s", "migrate --from %s --at %d --to dir:%s"} {
		dir := newPath(t)
		runLine(t, 1, opensStore, line, place, 2, dir)
		if _, err := os.Stat(filepath.Join(dir, "member")); err == nil {
			t.Errorf("%s: a refused command has left a store", line)
		}
		runLine(t, 0, "", line+" --yes", place, 2, dir)
		runLine(t, 0, "", line, place, 4, newPath(t))
	}
	runLine(t, 1, opensStore, "init --dir %s --address %s --from %s --to 2 --dry-run", newPath(t), nt.FreeURL(t)[len("http://"):], place)
	runLine(t, 0, "", "init --dir %s --address %s --from %s --to 2 --dry-run --yes", newPath(t), nt.FreeURL(t)[len("http://"):], place)
}

func TestRestoreOfAnOldTimelineAsksBeforeItOpensTheStore(t *testing.T) {
	place, dir := backupOfThreeKeys(t), newPath(t)
	old := nt.AwaitBackup(t, place, 4).Timelines[0].ID
	runLine(t, 0, "", "restore --from %s --data-dir %s", place, dir)
	c, stop := serveBackedUp(t, dir, place)
	nt.Users(t, c.Endpoints()[0])
	nt.AwaitBackup(t, place, etcdtest.Create(t, nt.ClientAs(t, "root", c.Endpoints()[0]), "c", "v"))
	assert.OK(t, stop())
	runLine(t, 1, opensStore, "restore --from %s --timeline %s --dry-run", place, old)
	runLine(t, 0, "", "restore --from %s --dry-run", place)
}

func TestRestoreOfAnOldSnapshotAsksBeforeItOpensTheStore(t *testing.T) {
	snapshots, continuous := t.TempDir(), t.TempDir()
	c, stop := serveBackedUp(t, t.TempDir(), continuous)
	endpoint := c.Endpoints()[0]
	nt.AwaitBackup(t, continuous, etcdtest.Create(t, c, "a", "v"))
	var older []string
	for _, place := range []string{snapshots, continuous} {
		runLine(t, 0, "", "backup --backup-to %s --endpoints %s", place, endpoint)
		file := nt.Must[[]string](t)(filepath.Glob(place + "/*.db"))[0]
		runLine(t, 0, "", "restore --from %s --dry-run", file)
		older = append(older, file)
	}
	nt.Users(t, endpoint)
	nt.AwaitBackup(t, continuous, etcdtest.Create(t, nt.ClientAs(t, "root", endpoint), "b", "v"))
	runLine(t, 0, "", "backup --backup-to %s --endpoints %s --user root:root", snapshots, endpoint)
	assert.OK(t, stop())
	for _, file := range older {
		dir := newPath(t)
		runLine(t, 1, opensStore, "restore --from %s --data-dir %s", file, dir)
		runLine(t, 0, "", "restore --from %s --data-dir %s --yes", file, dir)
		runLine(t, 1, opensStore, "init --dir %s --address %s --from %s --dry-run", newPath(t), nt.FreeURL(t)[len("http://"):], file)
		runLine(t, 0, "", "snapshot restore %s --data-dir %s", file, newPath(t))
	}
	runLine(t, 0, "", "restore --from %s --dry-run", snapshots)
}

func TestStoreRestoreAsksBeforeItOpensTheStore(t *testing.T) {
	slow.Test(t)
	place := t.TempDir()
	h := startHost(t, "--backup-to="+place, "--backup-continuous=10ms")
	red, snapshot := h.create("red"), newPath(t)
	h.want(1, opensStore, "store restore red --from %s --to 2", backupWithLateAuth(t))
	first := h.put("red", "first")
	nt.AwaitBackup(t, filepath.Join(place, red.Id), first)
	h.want(0, "", "snapshot save %s --endpoints %s --cert %s/red.pem --key %[3]s/red.pem", snapshot, h.url, h.dir)
	nt.AwaitBackup(t, filepath.Join(place, red.Id), h.put("red", "second"))
	for _, line := range []string{"store restore red --to 2", "store restore red --from " + snapshot, "migrate --to store:red --replace --from " + snapshot} {
		auth, ctx := pb.NewAuthClient(h.dial("red")), nt.Patient(t)
		_, added := auth.UserAdd(ctx, &pb.AuthUserAddRequest{Name: "root", Password: "pw"})
		_, granted := auth.UserGrantRole(ctx, &pb.AuthUserGrantRoleRequest{User: "root", Role: "root"})
		_, enabled := auth.AuthEnable(ctx, &pb.AuthEnableRequest{})
		assert.OK(t, errors.Join(added, granted, enabled))
		h.want(1, opensStore, "%s", line)
		h.want(0, "", "%s --yes", line)
		assert.Equal(t, string(h.all("red").Kvs[0].Value), "first")
	}
}

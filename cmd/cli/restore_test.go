package cli

import (
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/etcdtest"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

// serveBackedUp runs a single server with a continuous backup.
func serveBackedUp(t *testing.T, dir, place string, more ...string) (*clientv3.Client, func() error) {
	t.Helper()
	o, _, err := config.Load(config.Input{Args: append([]string{
		"--data-dir", dir, "--backup-to", place, "--backup-continuous=10ms",
		"--listen-client-urls=http://127.0.0.1:0", "--advertise-client-urls=http://127.0.0.1:1",
	}, more...)})
	assert.OK(t, err)
	s := nt.Begin(t, o)
	return nt.ClientAs(t, "", s.Ready(t).Address()), s.Stop
}

// backupOfThreeKeys returns a place with the keys k2, k3 and k4. Each has its number as its revision, and a log object of its own.
func backupOfThreeKeys(t *testing.T) (place string) {
	t.Helper()
	place = t.TempDir()
	c, stop := serveBackedUp(t, t.TempDir(), place)
	nt.AwaitBackup(t, place, 1)
	for rev := 2; rev <= 4; rev++ {
		nt.AwaitBackup(t, place, etcdtest.Create(t, c, fmt.Sprint("k", rev), "v"))
	}
	assert.OK(t, stop())
	return place
}

func namesBelow(t *testing.T, dir string) (names []string) {
	t.Helper()
	assert.OK(t, filepath.WalkDir(dir, func(path string, _ fs.DirEntry, err error) error {
		names = append(names, path)
		return err
	}))
	return names
}

func restoreWith(t *testing.T, place string, args ...string) output {
	t.Helper()
	return run(t, nil, append([]string{"restore", "--from", place}, args...)...)
}

// An old moment is restored above the revisions of all timelines.
func TestRestoreRaisesAboveEveryTimeline(t *testing.T) {
	place := backupOfThreeKeys(t)
	highest := int64(4)
	for _, c := range []struct{ to, keys string }{{"3", "vv"}, {"latest", "vvv"}, {"2", "v"}, {"4", "vvv"}} {
		dir, before := filepath.Join(t.TempDir(), "data"), namesBelow(t, place)
		got := restoreWith(t, place, "--data-dir", dir, "--to", c.to)
		if got.code != 0 || !strings.Contains(got.stdout, " old. ") || !slices.Equal(namesBelow(t, place), before) {
			t.Fatalf("--to %s: %+v; want success, the age, and an unchanged backup", c.to, got)
		}
		mustRun(t, nil, "check --data-dir "+dir)
		client, stop := serveBackedUp(t, dir, place)
		assert.Equal(t, etcdtest.Get(t, client, "k2")+etcdtest.Get(t, client, "k3")+etcdtest.Get(t, client, "k4")+etcdtest.Get(t, client, "after 3"), c.keys)
		next := etcdtest.Create(t, client, "after "+c.to, "v")
		assert.Equal(t, next > highest+lineage.RestoreDistance, true)
		highest = next
		nt.AwaitBackup(t, place, next)
		assert.OK(t, stop())
	}
}

func TestRestoreRefusals(t *testing.T) {
	place, used := backupOfThreeKeys(t), t.TempDir()
	assert.OK(t, os.WriteFile(filepath.Join(used, "file"), nil, 0o600))
	dir := filepath.Join(t.TempDir(), "data")
	refused := func(want string, args ...string) {
		t.Helper()
		got := restoreWith(t, place, append([]string{"--data-dir", dir}, args...)...)
		if _, err := os.Stat(dir); got.code == 0 || !strings.Contains(got.stderr, want) || err == nil {
			t.Errorf("%q: %+v, %v; want %q and no directory", args, got, err, want)
		}
	}
	refused("not empty", "--data-dir", used)
	refused("the nearest whole moment is revision 4", "--to", "5")
	refused("is too low", "--new-revision", "4")
	refused("give the backup as --from", "snapshot.db")
	refused("give the backup as --from", place)
	refused("no continuous backup", "--from", used)
	refused("has the folder continuous", "--from", filepath.Join(place, "continuous"))
	for _, variable := range []string{"ETCD_DATA_DIR", "KEELSON_DATASTORE"} {
		wantOutput(t, []string{"KEELSON_BACKUP_TO=" + used, variable + "=x"}, "restore", 2, "not the variable "+variable)
	}

	// The last bytes of an object are a value or its table, so the damage is found at the latest while the store is written.
	logs := nt.AwaitBackup(t, place, 4).Timelines[0].Logs
	for _, o := range logs {
		if o.FromRev == 3 && o.ToRev == 4 {
			path := filepath.Join(place, o.Name())
			data, err := os.ReadFile(path)
			assert.OK(t, err)
			data[len(data)-1] ^= 1
			assert.OK(t, os.WriteFile(path, data, 0o600))
		}
	}
	refused("the newest moment before it is revision 3")
	assert.Equal(t, restoreWith(t, place, "--data-dir", dir, "--to", "3").code, 0)
}

// The printed flags give a member the same log, even after the others have begun a new timeline.
func TestRestoreOfLateMember(t *testing.T) {
	slow.Test(t)
	place, m := backupOfThreeKeys(t), nt.NewMembers(t, 3)
	restoreMember := func(i int, more ...string) (config.Options, string) {
		o, err := m.Options(i, config.ClusterStateNew, "--backup-to", place, "--backup-continuous=10ms")
		assert.OK(t, err)
		got := restoreWith(t, place, append(more,
			"--data-dir", o.DataDir, "--name", o.Name, "--initial-cluster", o.InitialCluster, "--initial-advertise-peer-urls", m.Peers[i])...)
		if got.code != 0 {
			t.Fatalf("%+v", got)
		}
		return o, got.stdout
	}
	first, report := restoreMember(0, "--to", "now")
	flags := strings.Fields(regexp.MustCompile(`--backup-store=.*`).FindString(report))
	assert.Equal(t, len(flags), 4)
	second, _ := restoreMember(1, flags...)
	nt.Begin(t, first)
	next := etcdtest.Create(t, nt.ClientAs(t, "", nt.Begin(t, second).Ready(t).Address()), "later", "v")
	nt.AwaitBackup(t, place, next)
	third, _ := restoreMember(2, flags...)
	assert.Equal(t, etcdtest.Get(t, nt.ClientAs(t, "", nt.Begin(t, third).Ready(t).Address()), "later"), "v")
}

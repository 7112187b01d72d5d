package cli

import (
	"bytes"
	"context"
	"errors"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/etcdtest"
	"github.com/keelson-io/keelson/test/kit/kinetest"
	"github.com/keelson-io/keelson/test/kit/shortdir"
)

// These tests must not be parallel: while any command runs, each file that the process creates gets the owner of its directory.

const serviceUser, serviceGroup = 4321, 4322

// serviceDir returns an empty directory of the server's user.
func serviceDir(t *testing.T) string { return handOver(t, t.TempDir()) }

// handOver gives a tree to the server's user.
func handOver(t *testing.T, dir string) string {
	t.Helper()
	if os.Geteuid() != 0 {
		t.Skip("only root can create files for another user")
	}
	for _, path := range namesBelow(t, dir) {
		assert.OK(t, os.Lchown(path, serviceUser, serviceGroup))
	}
	return dir
}

func isServices(info fs.FileInfo) bool {
	s := info.Sys().(*syscall.Stat_t)
	return s.Uid == serviceUser && s.Gid == serviceGroup
}

// wantServices checks that the trees belong to the server's user, and that none is empty.
func wantServices(t *testing.T, after string, dirs ...string) {
	t.Helper()
	for _, dir := range dirs {
		paths := namesBelow(t, dir)
		if len(paths) < 2 {
			t.Errorf("after %s, %s is empty", after, dir)
		}
		for _, path := range paths {
			if info, err := os.Lstat(path); err != nil || !isServices(info) {
				t.Errorf("after %s, %s is not the server's: %v", after, path, err)
			}
		}
	}
}

// asRoot runs a command line that must succeed without a warning, and checks the trees.
func asRoot(t *testing.T, line string, dirs ...string) {
	t.Helper()
	if o := run(t, nil, strings.Fields(line)...); o.code != 0 || strings.Contains(o.stderr, "keelson: warning") {
		t.Fatalf("%s: %+v", line, o)
	}
	wantServices(t, line, dirs...)
}

func TestRootCreatesStoresForTheService(t *testing.T) {
	serviceDir(t)
	place, snapshot := backupOfThreeKeys(t), snapshotFile(t, 3, plain())
	for _, line := range []string{
		"restore --from " + place + " --data-dir DIR",
		"restore --from " + snapshot + " --data-dir DIR/deep/data --wal-dir DIR/wal",
		"restore --from " + place + " --data-dir DIR/data --alone --name a --peers a=http://127.0.0.1:1,b=http://127.0.0.1:2,c=http://127.0.0.1:3",
		"snapshot restore " + snapshot + " --data-dir DIR/data",
		"migrate --yes --from snapshot:" + snapshot + " --to dir:DIR/data",
		"migrate --yes --from snapshot:" + snapshot + " --to kine+sqlite:DIR/state.db",
	} {
		dir := serviceDir(t)
		asRoot(t, strings.ReplaceAll(line, "DIR", dir), dir)
	}

	dir, disk := serviceDir(t), filepath.Join(t.TempDir(), "new")
	asRoot(t, "restore --from "+place+" --data-dir "+dir+" --wal-dir "+disk+"/wal", dir, disk)
}

func TestRootMaintainsAStoreOfTheService(t *testing.T) {
	dir, backups, own := serviceDir(t), serviceDir(t), serviceDir(t)
	endpoint, stop := serveDir(t, dir)
	asRoot(t, "put app/web replicas=1 --endpoints "+endpoint)
	asRoot(t, "quota set /q/ --keys 1 --endpoints "+endpoint)
	asRoot(t, "backup --backup-to "+backups+"/new --endpoints "+endpoint, backups)
	asRoot(t, "backup verify --snapshots-only --from "+backups+"/new", backups)
	asRoot(t, "snapshot save "+own+"/mine.db --endpoints "+endpoint)
	stop()
	path, _ := databaseOf(t, dir)
	for what, file := range map[string]string{"a server that runs as root": path, "snapshot save": own + "/mine.db"} {
		if info, err := os.Stat(file); err != nil || isServices(info) {
			t.Errorf("%s has given its file away: %v", what, err)
		}
	}

	handOver(t, dir)
	asRoot(t, "check --data-dir "+dir, dir)
	assert.OK(t, os.RemoveAll(filepath.Join(dir, "member", "raft")))
	asRoot(t, "repair --apply --data-dir "+dir, dir, dir+"/member/raft")

	dir = serviceDir(t)
	asRoot(t, "snapshot restore "+own+"/mine.db --data-dir "+dir, dir)
	path, content := databaseOf(t, dir)
	assert.OK(t, os.WriteFile(path, bytes.ReplaceAll(content, []byte("replicas=1"), []byte("##########")), 0o600))
	runLine(t, 1, "", "check --data-dir %s", dir)
	asRoot(t, "repair --apply --from "+own+"/mine.db --data-dir "+dir, dir)
}

func TestRootRepairsForANewWALDir(t *testing.T) {
	dir, disk := serviceDir(t), filepath.Join(t.TempDir(), "disk")
	flags := " --data-dir " + dir + " --wal-dir " + disk + "/wal"
	c, stop := serveBackedUp(t, dir, t.TempDir(), "--wal-dir", disk+"/wal")
	etcdtest.Create(t, c, "k", "v")
	assert.OK(t, stop())
	handOver(t, dir)
	assert.OK(t, os.RemoveAll(disk))
	asRoot(t, "repair --apply"+flags, dir, disk)
}

func TestRootOrdersAServerOfTheService(t *testing.T) {
	dir := handOver(t, store(t))
	ctx, cancel := context.WithCancel(t.Context())
	ended := make(chan int)
	go func() {
		ended <- Run(ctx, &command.Program{Args: []string{"member", "recover", "--data-dir", dir}, Stdout: io.Discard, Stderr: io.Discard})
	}()
	await.Success(t, "the order", func(context.Context) error {
		if orders, _ := filepath.Glob(dir + "/member/*recover"); len(orders) == 0 {
			return errors.New("there is none")
		}
		return nil
	})
	wantServices(t, "member recover", dir)
	cancel()
	<-ended
}

func TestRootReleasesKineOfTheService(t *testing.T) {
	serviceDir(t)
	for _, verb := range []string{"release", "drop --yes"} {
		table := kinetest.File(t)
		ctx, stop := context.WithCancel(t.Context())
		line := "kine --metrics-bind-address=0 --endpoint=" + table.Endpoint() + " --listen-address=unix://" + shortdir.New(t) + "/s"
		p := &command.Program{Args: strings.Fields(line), Stderr: &stopAt{text: "ready to serve client requests", stop: stop}}
		assert.Equal(t, Run(ctx, p), 0)
		assert.OK(t, os.Remove(table.File+".keelson.lock"))
		dir := handOver(t, filepath.Dir(table.File))
		asRoot(t, "kine "+verb+" --endpoint="+table.Endpoint(), dir)
	}
}

// The old data were moved away in root's directory, so nothing says whose the new ones are.
func TestRestoreWarnsOfADirectoryThatStaysRoots(t *testing.T) {
	parent, snapshot := t.TempDir(), snapshotFile(t, 3, plain())
	asRoot(t, "restore --from "+snapshot+" --data-dir "+parent+"/old")
	handOver(t, parent+"/old")
	runLine(t, 0, "the store in "+parent+"/old belongs to the user 4321", "restore --from %s --data-dir %s/data", snapshot, parent)
}

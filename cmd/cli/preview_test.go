package cli

import (
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"io/fs"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/internal/host/admin"
	"github.com/keelson-io/keelson/internal/host/catalog"
	"github.com/keelson-io/keelson/internal/protocol/adminpb"
	"github.com/keelson-io/keelson/internal/protocol/sizepb"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/testcert"
)

// wantPreview runs a command with --dry-run, once for text and once for JSON.
func wantPreview(t *testing.T, environ []string, args string, parts ...string) {
	t.Helper()
	got := run(t, environ, strings.Fields(args+" --dry-run")...)
	if got.code != 0 || !hasAll(got.stdout, parts...) || !strings.HasSuffix(got.stdout, "Nothing was changed.\n") {
		t.Fatalf("%s: got %+v, want a preview with %q", args, got, parts)
	}
	got = run(t, environ, strings.Fields(args+" --dry-run -w json")...)
	var result map[string]any
	if err := json.Unmarshal([]byte(got.stdout), &result); err != nil || got.code != 0 || result["changed"] != false {
		t.Fatalf(`%s: got %+v, want "changed": false`, args, got)
	}
}

// hashFiles returns the names and hashes of all files below dir.
func hashFiles(t *testing.T, dir string) (text string) {
	assert.OK(t, filepath.WalkDir(dir, func(path string, d fs.DirEntry, err error) error {
		if err == nil && d.Type().IsRegular() {
			text += fmt.Sprintf("%s %x\n", path, sha256.Sum256(contents(t, path)))
		}
		return err
	}))
	return text
}

func TestPreviewOfKeysAndQuotas(t *testing.T) {
	env := endpointEnviron(nt.ServeNode(t))
	mustRun(t, env, "put /a/b 1", "quota set /a/ --keys 5", "quota set /a/ --each --keys 6", "quota set /a/b --exact --bytes 1kB")
	before := run(t, env, "quota", "list", "--json")
	wantPreview(t, env, "del /a/ --prefix", "1 key")
	wantPreview(t, env, "quota remove /a/", "--keys 5")
	wantPreview(t, env, "quota remove /a/ --each", "--keys 6")
	wantPreview(t, env, "quota remove /a/b --exact", "--bytes 1kB")
	for _, args := range []string{"/a", "/a/b", "/a/ --exact"} {
		wantOutput(t, env, "quota remove --dry-run "+args, 1, "there is no quota")
	}
	assert.Equal(t, run(t, env, "quota", "list", "--json"), before)
}

func TestPreviewOfMembers(t *testing.T) {
	s := &scriptedMember{
		members: []*pb.Member{{ID: 1, Name: "a"}, {ID: 2, Name: "b", IsLearner: true}},
		script:  []any{&sizepb.ClusterSize{Wanted: 2, Voters: 1}},
	}
	env := append(endpointEnviron(s.serve(t)), "ETCDCTL_DIAL_TIMEOUT=1m")
	wantPreview(t, env, "member remove b", "the learner b (2)", "rejoins")
	wantOutput(t, env, "member remove a --dry-run", 1, "the only voter")
	wantPreview(t, env, "member resize 1", "1 member would leave")
	wantPreview(t, env, "member resize 5", "3 servers would have to join")
	if calls, removed := s.seen(); strings.Contains(calls, "Resize") || removed != nil {
		t.Errorf("the server got %s, and has removed %x", calls, removed)
	}
}

// Released servers obey every file with the name "recover" or "accept". The tests of package cluster ask real servers.
func TestPreviewIsNoOrder(t *testing.T) {
	for args, want := range map[string]datadir.Order{
		"recover": datadir.Recover, "recover --accept-loss": datadir.RecoverWithLoss, "accept": datadir.Accept,
	} {
		dir := t.TempDir()
		assert.OK(t, os.Mkdir(filepath.Join(dir, "member"), 0o700))
		args = "member " + args + " --dry-run --data-dir " + dir
		wantOutput(t, nil, args+" --timeout 1ms", 1, datadir.ErrNoServer.Error())
		done := make(chan output, 1)
		go func() { done <- run(t, nil, strings.Fields(args+" --timeout 5m")...) }()
		var taken datadir.Order
		await.Until(t, "the preview", func() bool {
			files := nt.Must[[]os.DirEntry](t)(os.ReadDir(filepath.Join(dir, "member")))
			if len(files) == 0 {
				return false
			}
			assert.Equal(t, strings.HasPrefix(files[0].Name(), "preview-v1."), true)
			taken = datadir.TakeOrder(dir)
			return taken != datadir.NoOrder
		})
		if order, preview := taken.Previewed(); order != want || !preview {
			t.Errorf("%s: the server took %v", args, taken)
		}
		assert.OK(t, datadir.AnswerPreview(dir, "revision 7", nil))
		if got := <-done; got.code != 0 || !hasAll(got.stdout, "revision 7", "Nothing was changed.\n") {
			t.Errorf("%s: got %+v", args, got)
		}
		assert.Equal(t, hashFiles(t, dir), "")
	}
}

func TestPreviewOfStores(t *testing.T) {
	dir := nt.Must[string](t)(os.MkdirTemp("", "s")) // the path of a socket must be short
	defer os.RemoveAll(dir)
	entries := nt.Must[catalog.Catalog](t)(catalog.OpenDir(dir))
	defer entries.Close()
	trust := catalog.Trust{Host: testcert.List(testcert.Root("host"))}
	service := admin.New(admin.Options{Catalog: entries, Host: emptyHost{trust, entries}, Logger: slog.New(slog.DiscardHandler)})
	g := grpc.NewServer()
	adminpb.RegisterStoresServer(g, service)
	go g.Serve(nt.Must[net.Listener](t)(net.Listen("unix", dir+"/admin.sock")))
	defer g.Stop()
	env := []string{"KEELSON_ADMIN_SOCKET=" + dir + "/admin.sock", "ETCDCTL_DIAL_TIMEOUT=1m"}
	mustRun(t, env, "store create red --client-name red", "store create blue --client-name blue", "store delete blue", "store create lost --client-name lost")
	lost := nt.Must[*catalog.Listing](t)(entries.Read(t.Context(), 0)).Stores["lost"]
	assert.OK(t, service.NoteLoss(t.Context(), lost.Name, lost.Location, 7))
	before := hashFiles(t, dir)
	wantPreview(t, env, "store delete red", "after a day", "3 connections")
	wantPreview(t, env, "store delete red --purge", "permanently")
	wantPreview(t, env, "store delete blue", "already deleted")
	wantPreview(t, env, "store accept red", "no loss")
	wantPreview(t, env, "store accept lost", "writes_lost", "revision 7")
	wantOutput(t, env, "store delete red --forget --dry-run", 1, "nothing to forget")
	wantOutput(t, env, "store delete green --dry-run", 1, "there is no store")
	assert.Equal(t, hashFiles(t, dir), before)
}

func TestPreviewOfBackup(t *testing.T) {
	env := endpointEnviron(nt.ServeNode(t))
	dir := filepath.Join(t.TempDir(), "place")
	args := "backup --backup-to " + dir
	wantPreview(t, env, args, "remove 0 older backups")
	if _, err := os.Stat(dir); err == nil {
		t.Error("the preview has made the directory")
	}
	mustRun(t, env, args, "put a 1", args, "put a 2")
	old := nt.Must[[]string](t)(fs.Glob(os.DirFS(dir), "*.db"))
	before := hashFiles(t, dir)
	wantPreview(t, env, args+" --backup-keep 1", "remove 2 older backups")
	wantPreview(t, env, args+" --backup-keep-for 24h", "remove 0 older backups")
	wantPreview(t, env, args+" --backup-keep 2", old[0], "remove 1 older backup.")
	assert.Equal(t, hashFiles(t, dir), before)
	mustRun(t, env, args+" --backup-keep 2")
	if left := hashFiles(t, dir); strings.Contains(left, old[0]) || !strings.Contains(left, old[1]) {
		t.Errorf("the real run has left %s", left)
	}

	// A real run would mark this snapshot as buried.
	ahead, _ := destination.ParseSnapshotName(old[0])
	ahead.Revision = 99
	assert.OK(t, os.WriteFile(filepath.Join(dir, ahead.Name()), []byte("x"), 0o600))
	before = hashFiles(t, dir)
	wantOutput(t, env, args+" --backup-keep 1 --dry-run", 1, "no snapshot is removed")
	assert.Equal(t, hashFiles(t, dir), before)
}

package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"filippo.io/age"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/internal/etcdclient"
	"github.com/keelson-io/keelson/internal/host"
	"github.com/keelson-io/keelson/internal/protocol/adminpb"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/server"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/etcdtest"
	"github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/pg"
	"github.com/keelson-io/keelson/test/kit/ports"
	"github.com/keelson-io/keelson/test/kit/testcert"
)

// realHost is a running host.
type realHost struct {
	t        *testing.T
	dir, url string
	ca       *testcert.Cert
}

func startHost(t *testing.T, flags ...string) *realHost {
	dir := nodetest.Must[string](t)(os.MkdirTemp("", "h")) // the path of a socket must be short
	t.Cleanup(func() { os.RemoveAll(dir) })
	h, admins := &realHost{t: t, dir: dir, url: "https://" + ports.Address(t), ca: testcert.Root("clients")}, testcert.Root("admins")
	h.save("admin", admins.Client("admin"))
	own := h.save("host", h.ca.Server("localhost"))
	opts, _, err := config.Load(config.Input{Host: true, Args: append([]string{
		"--data-dir=" + dir, "--listen-client-urls=" + h.url, "--cert-file=" + own, "--key-file=" + own,
		"--trusted-ca-file=" + tempFile(t, []byte(h.ca.PEM())), "--admin-ca-file=" + tempFile(t, []byte(admins.PEM())),
	}, flags...)})
	if err != nil {
		t.Fatal(err)
	}
	running := nodetest.Must[*host.Host](t)(host.Open(t.Context(), opts, server.Environment{Logger: slog.New(slog.DiscardHandler)}))
	ended := make(chan error)
	go func() { ended <- errors.Join(running.Run(t.Context()), running.Close()) }()
	t.Cleanup(func() {
		if err := <-ended; err != nil {
			t.Error(err)
		}
	})
	return h
}

func (h *realHost) save(name string, c *testcert.Cert) string {
	path := filepath.Join(h.dir, name+".pem")
	if err := os.WriteFile(path, []byte(c.PEM()+c.KeyPEM()), 0o600); err != nil {
		h.t.Fatal(err)
	}
	return path
}

// want runs a command, and checks its exit code and a part of its output.
func (h *realHost) want(code int, says, format string, args ...any) {
	h.t.Helper()
	line := fmt.Sprintf(format, args...)
	environ := []string{"KEELSON_ADMIN_SOCKET=" + h.dir + "/admin.sock", "ETCDCTL_INSECURE_SKIP_TLS_VERIFY=true", "ETCDCTL_DIAL_TIMEOUT=1m"}
	if got := run(h.t, environ, strings.Fields(line)...); got.code != code || !strings.Contains(got.stdout+got.stderr, says) {
		h.t.Fatalf("%s: got %+v, want code %d and %q", line, got, code, says)
	}
}

func (h *realHost) create(name string) *adminpb.StoreInfo {
	h.t.Helper()
	h.save(name, h.ca.Client(name))
	h.want(0, "created", "store create %s --client-name %[1]s", name)
	return h.show(name)
}

func (h *realHost) show(name string) *adminpb.StoreInfo {
	conn := nodetest.Must[*etcdclient.Conn](h.t)(etcdclient.New("unix://"+h.dir+"/admin.sock", nil))
	defer conn.Close()
	return nodetest.Must[*adminpb.StoreInfo](h.t)(adminpb.NewStoresClient(conn).Show(nodetest.Patient(h.t), &adminpb.StoreRequest{Name: name}))
}

// dial returns a new connection to a store.
func (h *realHost) dial(name string) *etcdclient.Conn {
	pair := filepath.Join(h.dir, name+".pem")
	config, err := (&etcdclient.Options{CertFile: pair, KeyFile: pair, SkipVerify: true}).TLS()
	if err != nil {
		h.t.Fatal(err)
	}
	conn := nodetest.Must[*etcdclient.Conn](h.t)(etcdclient.New(strings.TrimPrefix(h.url, "https://"), config))
	h.t.Cleanup(func() { conn.Close() })
	return conn
}

func (h *realHost) put(name, value string) int64 {
	h.t.Helper()
	request := &pb.PutRequest{Key: []byte("k"), Value: []byte(value)}
	return nodetest.Must[*pb.PutResponse](h.t)(pb.NewKVClient(h.dial(name)).Put(nodetest.Patient(h.t), request)).Header.Revision
}

func (h *realHost) all(name string) *pb.RangeResponse {
	h.t.Helper()
	return nodetest.Must[*pb.RangeResponse](h.t)(pb.NewKVClient(h.dial(name)).Range(nodetest.Patient(h.t), &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}}))
}

// wantRaised checks the only value of a store, and that the revision is far above an earlier one. It returns the revision.
func (h *realHost) wantRaised(name, value string, earlier int64) int64 {
	h.t.Helper()
	r := h.all(name)
	if len(r.Kvs) != 1 || string(r.Kvs[0].Value) != value || r.Header.Revision < earlier+1e9 {
		h.t.Fatalf("%s has %v, want %q far above revision %d", name, r, value, earlier)
	}
	return r.Header.Revision
}

func TestStoreRestore(t *testing.T) {
	slow.Test(t)
	t.Run("directories", func(t *testing.T) { testStoreRestore(t) })
	t.Run("postgres", func(t *testing.T) { testStoreRestore(t, "--datastore="+pg.Run(t, pg.Options{}).URL("postgres")) })
}

func testStoreRestore(t *testing.T, flags ...string) {
	secret, place := nodetest.Must[*age.HybridIdentity](t)(age.GenerateHybridIdentity()), filepath.Join(t.TempDir(), "new")
	key := "--backup-identity-file=" + tempFile(t, []byte(secret.String()))
	onDisk := len(flags) == 0
	secretFlag := key
	if !onDisk { // this host has the key itself
		flags, key = append(flags, key), ""
	}
	h := startHost(t, append(flags, "--backup-to="+place, "--backup-continuous=10ms", "--backup-recipient="+secret.Recipient().String())...)
	red := h.create("red")
	h.create("blue")
	folder, snapshot := filepath.Join(place, red.Id), filepath.Join(h.dir, "red.db")
	first := h.put("red", "first")
	nodetest.AwaitBackup(t, folder, first)
	h.want(0, "", "snapshot save %s --endpoints %s --cert %s/red.pem --key %[3]s/red.pem", snapshot, h.url, h.dir)
	rev := h.put("red", "second")

	// A refusal ends no connection, and a restore ends only those of its store.
	watch := func(name string) (check func()) {
		stream := nodetest.Must[pb.Watch_WatchClient](t)(pb.NewWatchClient(h.dial(name)).Watch(nodetest.Patient(t)))
		check = func() {
			t.Helper()
			_ = stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: []byte("none")}}})
			nodetest.Must[*pb.WatchResponse](t)(stream.Recv())
		}
		check()
		return check
	}
	redWatches, blueWatches := watch("red"), watch("blue")
	if onDisk {
		h.want(1, "--backup-identity-file", "store restore red")
	}
	h.want(1, "does not have revision 999", "store restore red --to 999 %s", key)
	h.want(1, "is too low", "store restore red --new-revision %d %s", rev, key)
	h.want(1, "not the name of a folder", "store restore red --backup-folder ../x")
	h.want(1, `Did you mean "red"`, "store restore rde")
	h.want(2, "has no times", "store restore red --to 2h --from %s", snapshot)
	h.want(0, "Nothing was changed", "store restore red --dry-run %s", key)
	h.want(0, "Nothing was changed", "store restore red --dry-run --from %s", snapshot)
	redWatches()
	h.want(0, "The old data had revision 3", "store restore red --to %d %s", first, key)
	rev = h.wantRaised("red", "first", rev)
	h.put("red", "third") // perhaps not uploaded before the next command
	h.want(0, "Restored", "store restore red %s", key)
	rev = h.wantRaised("red", "third", rev)
	h.want(0, "Restored", "store restore red --from %s", snapshot)
	h.wantRaised("red", "first", rev)
	rev = h.put("red", "fourth")
	blueWatches()

	h.want(0, "suspended", "store suspend red")
	red = h.show("red")
	h.want(0, "", "backup verify %s %s", red.BackupFlags[0], secretFlag)
	if onDisk {
		for _, command := range []string{"check", "repair"} {
			h.want(1, "keelson store show NAME", "%s --data-dir %s", command, h.dir)
		}
		h.want(0, "", "check %s", red.DataFlags[0])
		if err := os.RemoveAll(filepath.Join(h.dir, "stores", red.Location)); err != nil {
			t.Fatal(err)
		}
		h.want(0, "The old data cannot be read", "store restore red %s", key)
	} else {
		h.want(0, "still suspended", "store restore red %s", key)
	}
	h.want(0, "resumed", "store resume red")
	rev = h.wantRaised("red", "fourth", rev)

	// The catalog has lost the store. The new one continues in its own folder.
	h.want(0, "dropped", "store delete red --purge")
	h.create("red")
	nodetest.AwaitBackup(t, filepath.Join(place, h.show("red").Id), h.all("red").Header.Revision)
	h.want(0, "--backup-folder: "+red.Id, "store restore red --dry-run %s", key)
	h.want(0, "Restored", "store restore red --backup-folder %s %s", red.Id, key)
	rev = h.wantRaised("red", "fourth", rev-2e9) // the folder does not show the last restore
	h.put("red", "fifth")
	nodetest.AwaitBackup(t, filepath.Join(place, h.show("red").Id), rev)
	h.want(0, "Restored", "store restore red %s", key)
	h.wantRaised("red", "fifth", rev)
}

func TestMigrateToStore(t *testing.T) {
	h, shared, ctx := startHost(t), "http://"+strings.TrimPrefix(nodetest.ServeNode(t), "http://"), nodetest.Patient(t)
	c := nodetest.Must[*clientv3.Client](t)(clientv3.New(clientv3.Config{Endpoints: []string{shared}}))
	defer c.Close()
	must := func(_ any, err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	put := func(key, value string, leased bool) {
		var lease clientv3.LeaseID
		if leased {
			lease = nodetest.Must[*clientv3.LeaseGrantResponse](t)(c.Grant(ctx, 3600)).ID
		}
		must(c.Put(ctx, key, value, clientv3.WithLease(lease)))
	}
	put("/red/z", "old", false)
	put("/red/z", "k8s:enc:aescbc:v1:key:x", true)
	for i := range 3 { // more than a page, in transactions
		var ops []clientv3.Op
		for j := range 80 {
			ops = append(ops, clientv3.OpPut(fmt.Sprintf("/red/%d-%d", j, i), "v"))
		}
		must(c.Txn(ctx).Then(ops...).Commit())
	}
	put("/red/gone", "v", false)
	must(c.Delete(ctx, "/red/gone"))
	put("/red2/a", "k8s:enc:kms:v2:name:x", true)
	put("/big/a", strings.Repeat("x", 1<<20+1), false)
	want := nodetest.Must[*clientv3.GetResponse](t)(c.Get(ctx, "/red/", clientv3.WithPrefix()))
	whole := filepath.Join(h.dir, "whole.db")
	h.want(0, "equal", "migrate --quiet-time 0s --from %s --to snapshot:%s", shared, whole)
	must(c.RoleAdd(ctx, "red"))
	must(c.RoleGrantPermission(ctx, "red", "/red/", "/red0", clientv3.PermissionType(clientv3.PermRead)))
	for _, name := range []string{"red", "root"} {
		must(c.UserAdd(ctx, name, "pw"))
		must(c.UserGrantRole(ctx, name, name))
	}
	must(c.AuthEnable(ctx))

	h.create("red")
	asRed := "migrate --quiet-time 0s --to store:red --user red:pw --from " + shared
	h.want(1, "would also take", "%s --prefix /red", asRed)
	h.want(1, "must end with", "%s --prefix /red/ --new-prefix /registry", asRed)
	h.want(2, "must not be empty", "%s --prefix=", asRed)
	h.want(2, "no meaning", "%s --merge", asRed)
	h.want(1, "permission to read", "%s --prefix /red2/ --yes", asRed)
	h.want(1, "no key begins", "%s --prefix /red/none/ --yes", asRed)
	h.want(1, "binds a value to its key", "migrate --from %s --to store:red --prefix /red2/ --new-prefix /registry/ --yes", whole)
	h.want(1, "LOST  the history", "%s --prefix /red/", asRed)
	for replaced, line := range []string{asRed, "migrate --to store:red --replace --from " + whole} {
		h.want(0, "equal:", "%s --prefix /red/ --new-prefix /registry/ --yes", line)
		got := h.all("red")
		if len(got.Kvs) != len(want.Kvs) || cmp.Compare(got.Header.Revision, want.Header.Revision) != replaced {
			t.Fatalf("got %d keys at %v, want %d at %v", len(got.Kvs), got.Header, len(want.Kvs), want.Header)
		}
		for i, kv := range got.Kvs {
			if kv.Key = []byte(strings.Replace(string(kv.Key), "/registry/", "/red/", 1)); !proto.Equal(kv, want.Kvs[i]) {
				t.Errorf("got %v, want %v", kv, want.Kvs[i])
			}
		}
		leases := nodetest.Must[*pb.LeaseLeasesResponse](t)(pb.NewLeaseClient(h.dial("red")).LeaseLeases(context.Background(), new(pb.LeaseLeasesRequest))).Leases
		if len(leases) != 1 || leases[0].ID != want.Kvs[len(want.Kvs)-1].Lease {
			t.Errorf("got the leases %v, want only that of /red/z", leases)
		}
	}
	h.want(1, "has 241 keys and 0 users: --replace", "migrate --from %s --to store:red", whole)

	// Out again, and into another store over TLS.
	out := fmt.Sprintf("migrate --quiet-time 0s --from %s --cert %s/red.pem --key %[2]s/red.pem", h.url, h.dir)
	h.want(0, "equal:", "%s --to dir:%s", out, filepath.Join(h.dir, "out"))
	h.want(0, "equal:", "%s --to kine+sqlite:%s --renumber --yes", out, filepath.Join(h.dir, "kine.db"))
	h.create("blue")
	h.want(0, "equal:", "%s --to store:blue --to-host %s --to-cert %s/admin.pem --to-key %[3]s/admin.pem", out, h.url, h.dir)
	h.want(0, "changed", "store set blue --quota 1MiB")
	h.want(1, "--quota SIZE", "migrate --from %s --to store:blue --replace", whole)
	h.want(1, "--quota SIZE", "store restore blue --from %s", whole)
	h.want(1, "keeps no backups", "store restore blue")
	if got := h.all("blue"); len(got.Kvs) != len(want.Kvs) {
		t.Errorf("blue has %d keys, want %d", len(got.Kvs), len(want.Kvs))
	}
}

// The host refuses to pass over newer data in a backup, unless the operator names a moment or a timeline.
func TestStoreRestorePassesOverNothingUnasked(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	buried, old := wentBack(t)
	c, stop := serveBackedUp(t, old, buried)
	etcdtest.Create(t, c, "later", "v")
	nodetest.AwaitBackup(t, buried, etcdtest.Create(t, c, "later still", "v"))
	assert.OK(t, stop())
	behind, snapshot := backupOfThreeKeys(t), destination.Snapshot{Cluster: 1, Revision: 5, Time: time.Now()}
	assert.OK(t, os.WriteFile(filepath.Join(behind, snapshot.Name()), nil, 0o600))

	place := t.TempDir()
	assert.OK(t, errors.Join(os.Rename(buried, filepath.Join(place, "buried")), os.Rename(behind, filepath.Join(place, "behind"))))
	h := startHost(t, "--backup-to="+place, "--backup-continuous=10ms")
	h.create("red")
	for _, c := range []struct {
		folder, newer, accept, key string
	}{
		{"buried", "timeline 1-", "--timeline 2", "later"},
		{"buried", "timeline 1-", "--timeline 1", "buried"},
		{"behind", snapshot.Name(), "--timeline 1", "k4"},
		{"behind", snapshot.Name(), "--to 3", "k3"},
	} {
		before := h.show("red").Location
		h.want(1, c.newer, "store restore red --backup-folder %s", c.folder)
		h.want(1, "--timeline", "store restore red --backup-folder %s --to latest --dry-run", c.folder)
		assert.Equal(t, h.show("red").Location, before)
		h.want(0, "Restored", "store restore red --backup-folder %s %s", c.folder, c.accept)
		if kvs := h.all("red").Kvs; !slices.ContainsFunc(kvs, func(kv *mvccpb.KeyValue) bool { return string(kv.Key) == c.key }) {
			t.Errorf("%s %s: the store has %v, want %s", c.folder, c.accept, kvs, c.key)
		}
	}
}

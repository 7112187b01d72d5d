package cluster

import (
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/keelson-io/keelson/test/kit/launch"
	"github.com/keelson-io/keelson/test/kit/ports"
	"github.com/keelson-io/keelson/test/kube/storage"
)

// storeHost is a running "keelson host" on a directory.
type storeHost struct {
	*launch.Server
	t           *testing.T
	binDir, dir string
	name        string // in the client URL
	port        int
	ca          *authority
}

func (h *storeHost) URL() string { return fmt.Sprintf("https://%s:%d", h.name, h.port) }

func startStoreHost(t *testing.T, flags ...string) *storeHost {
	empty := emptyHarness(t)
	port, err := ports.Free()
	if err != nil {
		t.Fatal(err)
	}
	h := &storeHost{t: t, binDir: empty.binDir, dir: empty.dir, name: "127.0.0.1", port: port}
	h.ca = h.authority("ca")
	files := h.serverCert(h.ca, "host", func(c *x509.Certificate) { c.IPAddresses = []net.IP{net.IPv4(127, 0, 0, 1)} })
	h.Server = storage.Run(t, launch.Options{
		Binary: "keelson", Syntax: launch.Host, Dir: h.dir, Endpoint: ports.At(port), Secure: true, StartTimeout: waitTimeout,
		Flags: append([]string{
			"--admin-socket=" + h.socket(),
			"--cert-file=" + files.StorageCert, "--key-file=" + files.StorageKey, "--trusted-ca-file=" + h.file("ca.crt"),
			"--watch-progress-notify-interval=5s", "--backup-to=" + h.file("backup"), "--backup-continuous=1s",
		}, flags...),
	})
	return h
}

func (h *storeHost) file(name string) string { return filepath.Join(h.dir, name) }

// socket returns a relative path, because the whole path may be too long for a socket.
func (h *storeHost) socket() string {
	here, err := os.Getwd()
	h.check(err)
	path, err := filepath.Rel(here, h.file("admin.sock"))
	h.check(err)
	return path
}

func (h *storeHost) check(err error) {
	h.t.Helper()
	if err != nil {
		h.t.Fatal(err)
	}
}

func (h *storeHost) done(_ any, err error) {
	h.t.Helper()
	h.check(err)
}

func (h *storeHost) authority(name string) *authority {
	a, err := newAuthority()
	h.check(err)
	h.check(os.WriteFile(h.file(name+".crt"), a.pem(), 0o600))
	return a
}

// save writes a certificate's files. The result trusts the host's authority.
func (h *storeHost) save(name string, pair keyPair, err error) Options {
	o := Options{StorageCA: h.file("ca.crt"), StorageCert: h.file(name + ".crt"), StorageKey: h.file(name + ".key")}
	h.check(errors.Join(err, os.WriteFile(o.StorageCert, pair.certificate, 0o600), os.WriteFile(o.StorageKey, pair.key, 0o600)))
	return o
}

func (h *storeHost) serverCert(a *authority, name string, address func(*x509.Certificate)) Options {
	template := certificateTemplate(name)
	template.ExtKeyUsage = []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth}
	address(template)
	pair, err := a.issue(template)
	return h.save(name, pair, err)
}

// store runs "keelson store".
func (h *storeHost) store(arguments ...string) {
	h.t.Helper()
	h.check(h.tryStore(arguments...))
}

func (h *storeHost) tryStore(arguments ...string) error {
	arguments = slices.Concat([]string{"store"}, arguments, []string{"--admin-socket=" + h.socket()})
	output, err := exec.CommandContext(h.t.Context(), filepath.Join(h.binDir, "keelson"), arguments...).CombinedOutput()
	if err != nil {
		return fmt.Errorf("keelson %q: %w\n%s%s", arguments, err, output, h.LogTail())
	}
	h.t.Logf("%s", output)
	return nil
}

// customer creates a store for a certificate of the host's authority. The result has no kube-apiserver yet.
func (h *storeHost) customer(name string) *harness {
	h.store("create", name, "--client-name="+name, "--quota=400MB")
	pair, err := h.ca.client(name)
	return h.harness(name, h.save(name, pair, err))
}

func (h *storeHost) harness(name string, access Options) *harness {
	h.check(os.Mkdir(h.file(name), 0o755))
	return &harness{binDir: h.binDir, dir: h.file(name), storage: []server{h}, access: access}
}

func (h *harness) startWith(t *testing.T, flags ...string) {
	o := h.access
	o.Flags = flags
	h.startAPI(t, o)
}

// addMap creates a ConfigMap whose name begins with the cluster's.
func (h *harness) addMap(t *testing.T, suffix string) {
	t.Helper()
	object := &corev1.ConfigMap{ObjectMeta: metav1.ObjectMeta{Name: filepath.Base(h.dir) + "-" + suffix}}
	if _, err := h.kube.CoreV1().ConfigMaps(metav1.NamespaceDefault).Create(t.Context(), object, metav1.CreateOptions{}); err != nil {
		t.Fatal(err)
	}
}

// awaitMaps waits until the cluster lists exactly the ConfigMaps with these suffixes.
func (h *harness) awaitMaps(t *testing.T, suffixes ...string) {
	t.Helper()
	h.await(t, fmt.Sprint("the ConfigMaps ", suffixes), func(ctx context.Context) error {
		list, err := h.kube.CoreV1().ConfigMaps(metav1.NamespaceDefault).List(ctx, metav1.ListOptions{})
		if err != nil {
			return err
		}
		var got []string
		for _, object := range list.Items {
			got = append(got, strings.TrimPrefix(object.Name, filepath.Base(h.dir)+"-"))
		}
		if !slices.Equal(got, suffixes) {
			return fmt.Errorf("%s has %q", filepath.Base(h.dir), got)
		}
		return nil
	})
}

// connections returns the local addresses of kube-apiserver's connections to the host.
func (h *storeHost) connections(of *harness) (local []string) {
	proc := fmt.Sprint("/proc/", of.cluster.PIDs()["kube-apiserver"])
	files, err := filepath.Glob(proc + "/fd/*")
	h.check(err)
	own := map[string]bool{}
	for _, file := range files {
		target, _ := os.Readlink(file) // the file may have been closed since
		own[target] = true
	}
	// The kernel may skip a row while other sockets come and go, so read the table a few times.
	for range 5 {
		table, err := os.ReadFile(proc + "/net/tcp")
		h.check(err)
		for line := range strings.Lines(string(table)) {
			const established = "01"
			if f := strings.Fields(line); strings.HasSuffix(f[2], fmt.Sprintf(":%04X", h.port)) && f[3] == established && own["socket:["+f[9]+"]"] {
				local = append(local, f[1])
			}
		}
	}
	slices.Sort(local)
	return slices.Compact(local)
}

// TestHostedClusters runs three kube-apiservers on one host, all with /registry. One is restored, and the others must not notice.
func TestHostedClusters(t *testing.T) {
	h, ctx := startStoreHost(t), t.Context()
	red, blue, green, quiet := h.customer("red"), h.customer("blue"), h.customer("green"), h.customer("quiet").client(t)
	for range 2 {
		h.done(quiet.Put(ctx, "key", "value"))
	}
	for _, c := range []*harness{red, blue, green} {
		c.startWith(t)
		c.addMap(t, "1")
	}
	for _, c := range []*harness{red, blue, green} {
		c.awaitMaps(t, "1")
		client := c.client(t)
		if r, err := client.Get(ctx, "/registry/configmaps/default/", clientv3.WithPrefix()); err != nil || r.Count != 1 {
			t.Fatalf("got %v, %v, want one ConfigMap under /registry", r, err)
		}
		c.await(t, "kube-apiserver's own compaction", func(ctx context.Context) error {
			asked, err := client.Get(ctx, "compact_rev_key")
			if err != nil {
				return err
			}
			hash, err := client.HashKV(ctx, h.URL(), 0)
			if err == nil && (hash.CompactRevision < 2 || asked.Count == 0 || string(asked.Kvs[0].Value) != strconv.FormatInt(hash.CompactRevision, 10)) {
				err = fmt.Errorf("the store is compacted to %d, and kube-apiserver has noted %v", hash.CompactRevision, asked.Kvs)
			}
			return err
		})
	}
	if _, err := quiet.Get(ctx, "key", clientv3.WithRev(2)); err != nil {
		t.Errorf("the store without a kube-apiserver has lost its history: %v", err)
	}

	moment, err := red.client(t).Get(ctx, "compact_rev_key")
	h.check(err)
	h.check(red.kube.CoreV1().ConfigMaps(metav1.NamespaceDefault).Delete(ctx, "red-1", metav1.DeleteOptions{}))
	red.addMap(t, "2")
	red.awaitMaps(t, "2")
	checks := []func(){h.observe(blue), h.observe(green)}
	to := fmt.Sprint("--to=", moment.Header.Revision)
	red.await(t, "the moment in the backup", func(context.Context) error { return h.tryStore("restore", "red", to, "--dry-run") })
	h.store("restore", "red", to)
	red.awaitMaps(t, "1")
	red.addMap(t, "3")
	red.awaitMaps(t, "1", "3")
	for _, check := range checks {
		check()
	}
}

// observe opens a watch on a cluster, and one on its store. Neither reconnects. The result checks that both still work, and that
// kube-apiserver has kept its connections.
func (h *storeHost) observe(c *harness) (check func()) {
	t, name := h.t, filepath.Base(c.dir)
	c.addMap(t, "2")
	ctx, cancel := context.WithTimeout(t.Context(), 3*waitTimeout)
	t.Cleanup(cancel)
	maps := c.kube.CoreV1().ConfigMaps(metav1.NamespaceDefault)
	list, err := maps.List(ctx, metav1.ListOptions{})
	h.check(err)
	objects, err := maps.Watch(ctx, metav1.ListOptions{ResourceVersion: list.ResourceVersion})
	h.check(err)
	keys, err := pb.NewWatchClient(c.client(t).ActiveConnection()).Watch(ctx)
	h.check(err)
	create := &pb.WatchCreateRequest{Key: []byte("/registry/configmaps/default/" + name + "-3")}
	h.check(keys.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}))
	h.done(keys.Recv())
	before := h.connections(c)
	return func() {
		defer objects.Stop()
		c.addMap(t, "3")
		if object, ok := (<-objects.ResultChan()).Object.(*corev1.ConfigMap); !ok || object.Name != name+"-3" {
			t.Errorf("%s: the watch on the cluster has ended, or shows %v", name, object)
		}
		if r, err := keys.Recv(); len(r.GetEvents()) != 1 {
			t.Errorf("%s: the watch on the store shows %v, %v", name, r, err)
		}
		c.awaitMaps(t, "1", "2", "3")
		after := h.connections(c)
		lost := slices.DeleteFunc(slices.Clone(before), func(address string) bool { return slices.Contains(after, address) })
		if t.Logf("%s: kube-apiserver has lost %d of %d connections", name, len(lost), len(before)); len(before) == 0 || len(lost) > 0 {
			t.Fail()
		}
	}
}

// TestHostedProviders does to one host what Kamaji, vCluster and HyperShift do to an etcd. It runs none of them. See docs/advanced/many-stores.md#hosted-control-planes.
func TestHostedProviders(t *testing.T) {
	h, ctx := startStoreHost(t, "--auto-compaction-retention=1h"), t.Context()

	hypershift := h.customer("hypershift")
	hypershift.startWith(t, "--etcd-prefix=kubernetes.io")
	hypershift.addMap(t, "1")

	// Kamaji has one authority for the server, for its own root and for the tenant's kube-apiserver.
	ca := h.authority("kamaji-ca")
	files := h.serverCert(ca, "kamaji-server", func(c *x509.Certificate) { c.DNSNames = []string{"localhost"} })
	h.store("create", "kamaji", "--client-ca="+h.file("kamaji-ca.crt"),
		"--server-name=localhost", "--server-cert-file="+files.StorageCert, "--server-key-file="+files.StorageKey)
	named := *h
	named.name = "localhost"
	signed := func(name string, groups ...string) *harness {
		pair, err := ca.client(name, groups...)
		access := h.save(name, pair, err)
		access.StorageCA = h.file("kamaji-ca.crt")
		return named.harness(name, access)
	}
	const schema = "shop"
	root, kamaji := signed("root").client(t), signed(schema, "system:masters")
	enableAuth(t, root)
	h.done(root.AuthStatus(ctx))
	_, noUser := root.UserGet(ctx, schema)
	_, noRole := root.RoleGet(ctx, schema)
	if !errors.Is(noUser, rpctypes.ErrUserNotFound) || !errors.Is(noRole, rpctypes.ErrRoleNotFound) {
		t.Fatalf("got %v and %v, want that the user and the role are not found", noUser, noRole)
	}
	prefix := "/" + schema + "/"
	h.done(root.UserAddWithOptions(ctx, schema, "unused", &clientv3.UserAddOptions{NoPassword: true}))
	h.done(root.RoleAdd(ctx, schema))
	h.done(root.RoleGrantPermission(ctx, schema, prefix, clientv3.GetPrefixRangeEnd(prefix), clientv3.PermissionType(clientv3.PermReadWrite)))
	h.done(root.UserGrantRole(ctx, schema, schema))
	kamaji.startWith(t, "--etcd-prefix=/"+schema, "--etcd-compaction-interval=0")
	kamaji.addMap(t, "1")

	// vCluster's restore deletes every key, writes the saved ones, and compacts.
	vcluster := h.customer("vcluster").client(t)
	h.done(vcluster.Put(ctx, "/registry/new", "value"))
	h.done(vcluster.Delete(ctx, "/", clientv3.WithPrefix()))
	put, err := vcluster.Put(ctx, "/registry/saved", "value")
	h.check(err)
	h.done(vcluster.Compact(ctx, put.Header.Revision, clientv3.WithCompactPhysical()))
	if r, err := vcluster.Get(ctx, "/", clientv3.WithPrefix()); err != nil || r.Count != 1 {
		t.Errorf("got %v, %v, want only the saved key", r, err)
	}

	for prefix, c := range map[string]*harness{"/kubernetes.io/": hypershift, prefix: kamaji} {
		c.awaitMaps(t, "1")
		if r, err := c.client(t).Get(ctx, prefix+"configmaps/default/", clientv3.WithPrefix()); err != nil || r.Count != 1 {
			t.Errorf("got %v, %v, want one ConfigMap under %s", r, err, prefix)
		}
	}

	// Kamaji removes a tenant.
	kamaji.cluster.Stop()
	h.done(root.RoleDelete(ctx, schema))
	h.done(root.Delete(ctx, prefix, clientv3.WithPrefix()))
	h.done(root.UserDelete(ctx, schema))
}

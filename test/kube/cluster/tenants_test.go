package cluster

import (
	"context"
	"crypto/rand"
	"encoding/base64"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/keelson-io/keelson/test/kit/launch"
	"github.com/keelson-io/keelson/test/kube/storage"
)

const (
	tenantQuota = 48 << 20
	// tenantRetention is how long the server keeps history. It is also the time between two compactions.
	tenantRetention = 5 * time.Second
	tenantObjects   = 20
	tenantValue     = 48 << 10
	// tenantWrites is how many values each tenant writes. The total size of both tenants' values is twice the quota.
	tenantWrites = tenantQuota / tenantValue
	// tenantPause slows each tenant's writes to one MB a second, so that the quota does not fill up between two compactions.
	tenantPause = 50 * time.Millisecond
)

// TestTenants checks that two kube-apiservers (the tenants) can share a storage server without access to each other's data.
// Each tenant has its own key prefix, its own certificate, and a role that is limited to that prefix.
func TestTenants(t *testing.T) {
	red, blue, root := newTenants(t, "red", "blue")

	t.Run("Objects", func(t *testing.T) {
		for _, h := range []*harness{red, blue} {
			t.Run(filepath.Base(h.dir), func(t *testing.T) {
				t.Parallel()
				testTenantObjects(t, h)
			})
		}
	})
	t.Run("Quota", func(t *testing.T) { testTenantQuota(t, root, red, blue) })
	t.Run("NothingRefused", func(t *testing.T) {
		for _, h := range []*harness{red, blue} {
			if h.cluster.lastLogContains(rpctypes.ErrPermissionDenied.Error()) {
				t.Errorf("a kube-apiserver was refused something:\n%s", h.cluster.Tails(40))
			}
		}
	})
	t.Run("Borders", func(t *testing.T) {
		testBorder(t, red.client(t), "/blue/")
		testBorder(t, blue.client(t), "/red/")
		outside, err := root.Get(t.Context(), "\x00", clientv3.WithFromKey(), clientv3.WithKeysOnly())
		if err != nil {
			t.Fatal(err)
		}
		for _, kv := range outside.Kvs {
			if key := string(kv.Key); !strings.HasPrefix(key, "/red/") && !strings.HasPrefix(key, "/blue/") {
				t.Errorf("%s is outside of both prefixes", key)
			}
		}
	})
}

// newTenants starts two kube-apiservers on a server that requires client certificates. It also returns a root client.
func newTenants(t *testing.T, one, two string) (first, second *harness, root *clientv3.Client) {
	t.Helper()
	shared := emptyHarness(t)
	a, err := newAuthority()
	if err != nil {
		t.Fatal(err)
	}
	ca := filepath.Join(shared.dir, "storage-ca.crt")
	if err := os.WriteFile(ca, a.pem(), 0o600); err != nil {
		t.Fatal(err)
	}
	write := func(name string, pair keyPair, err error) Options {
		t.Helper()
		o := Options{StorageCA: ca, StorageCert: filepath.Join(shared.dir, name+".crt"), StorageKey: filepath.Join(shared.dir, name+".key")}
		if err := errors.Join(err, os.WriteFile(o.StorageCert, pair.certificate, 0o600), os.WriteFile(o.StorageKey, pair.key, 0o600)); err != nil {
			t.Fatal(err)
		}
		return o
	}
	pair, err := a.server()
	files := write("server", pair, err)
	s := storage.Run(t, launch.Options{Dir: shared.dir, StopAtEnd: true, Secure: true, Flags: []string{
		"--cert-file=" + files.StorageCert, "--key-file=" + files.StorageKey, "--client-cert-auth", "--trusted-ca-file=" + ca,
		"--auto-compaction-retention=" + tenantRetention.String(), fmt.Sprintf("--quota-backend-bytes=%d", tenantQuota),
	}})
	shared.storage = []server{s}
	pair, err = a.client("root")
	shared.access = write("root", pair, err)
	root = shared.client(t)
	enableAuth(t, root, one, two)

	start := func(name string) *harness {
		h := &harness{binDir: shared.binDir, dir: filepath.Join(shared.dir, name), storage: shared.storage}
		if err := os.Mkdir(h.dir, 0o755); err != nil {
			t.Fatal(err)
		}
		pair, err := a.client(name)
		o := write(name, pair, err)
		o.Flags = []string{"--etcd-prefix=/" + name, "--etcd-compaction-interval=0"}
		h.startAPI(t, o)
		return h
	}
	return start(one), start(two), root
}

// enableAuth creates the root user, and one user and one role per tenant. Then it turns authentication on.
func enableAuth(t *testing.T, c *clientv3.Client, tenants ...string) {
	t.Helper()
	ctx := t.Context()
	user := func(name, role string) error {
		_, err := c.UserAddWithOptions(ctx, name, "", &clientv3.UserAddOptions{NoPassword: true})
		if err == nil {
			_, err = c.UserGrantRole(ctx, name, role)
		}
		return err
	}
	err := user("root", "root")
	for _, name := range tenants {
		prefix := "/" + name + "/"
		_, roleErr := c.RoleAdd(ctx, name)
		_, grantErr := c.RoleGrantPermission(ctx, name, prefix, clientv3.GetPrefixRangeEnd(prefix), clientv3.PermissionType(clientv3.PermReadWrite))
		err = errors.Join(err, roleErr, grantErr, user(name, name))
	}
	_, enableErr := c.AuthEnable(ctx)
	if err := errors.Join(err, enableErr); err != nil {
		t.Fatal(err)
	}
}

// testTenantObjects checks that a tenant sees only its own objects, although all tenants use the same names.
// It also checks that a Kubernetes event expires.
func testTenantObjects(t *testing.T, h *harness) {
	ctx, own := t.Context(), filepath.Base(h.dir)
	maps := h.kube.CoreV1().ConfigMaps(metav1.NamespaceDefault)
	for i := range tenantObjects {
		object := &corev1.ConfigMap{ObjectMeta: metav1.ObjectMeta{Name: fmt.Sprint("object-", i)}, Data: map[string]string{"tenant": own}}
		if _, err := maps.Create(ctx, object, metav1.CreateOptions{}); err != nil {
			t.Fatal(err)
		}
	}
	list, err := maps.List(ctx, metav1.ListOptions{})
	if err != nil || len(list.Items) != tenantObjects {
		t.Fatalf("%s lists %d objects (%v), want %d", own, len(list.Items), err, tenantObjects)
	}
	for _, object := range list.Items {
		if object.Data["tenant"] != own {
			t.Errorf("%s sees %s of %s", own, object.Name, object.Data["tenant"])
		}
	}
	events := h.kube.CoreV1().Events(metav1.NamespaceDefault)
	event := &corev1.Event{
		ObjectMeta:     metav1.ObjectMeta{Name: "event"},
		InvolvedObject: corev1.ObjectReference{Kind: "Namespace", Name: metav1.NamespaceDefault, Namespace: metav1.NamespaceDefault},
		Reason:         "Tested", Type: corev1.EventTypeNormal,
	}
	if _, err := events.Create(ctx, event, metav1.CreateOptions{}); err != nil {
		t.Fatal(err)
	}
	h.await(t, "the end of the event", func(ctx context.Context) error {
		left, err := events.List(ctx, metav1.ListOptions{FieldSelector: "reason=Tested"})
		if err != nil {
			return err
		}
		return wantCount(len(left.Items), 0)
	})
}

// testTenantQuota makes the tenants write data whose total size is twice the quota.
// Every write must succeed, because the server frees space by compacting during the test.
func testTenantQuota(t *testing.T, root *clientv3.Client, tenants ...*harness) {
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	var writers sync.WaitGroup
	errs := make(chan error, len(tenants))
	for _, h := range tenants {
		writers.Go(func() {
			if err := overwrite(ctx, h); err != nil && ctx.Err() == nil {
				errs <- fmt.Errorf("%s: %w", filepath.Base(h.dir), err)
				cancel()
			}
		})
	}
	done := make(chan struct{})
	go func() { writers.Wait(); close(done) }()
	largest := int64(0)
	for writing := true; writing; {
		select {
		case <-done:
			writing = false
		case <-time.After(time.Second):
		}
		status, err := root.Status(t.Context(), root.Endpoints()[0])
		if err != nil {
			t.Fatal(err)
		}
		largest = max(largest, status.DbSize)
	}
	close(errs)
	for err := range errs {
		t.Error(err)
	}
	alarms, err := root.AlarmList(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	if len(alarms.Alarms) > 0 {
		t.Errorf("there are alarms: %v", alarms.Alarms)
	}
	t.Logf("%d MB were written, the database had at most %d MB of %d", len(tenants)*tenantWrites*tenantValue>>20, largest>>20, tenantQuota>>20)
	if largest >= tenantQuota {
		t.Errorf("the database had %d bytes, the quota is %d", largest, tenantQuota)
	}
}

// overwrite gives the tenant's objects new values, one after another.
func overwrite(ctx context.Context, h *harness) error {
	maps := h.kube.CoreV1().ConfigMaps(metav1.NamespaceDefault)
	value := make([]byte, tenantValue*3/4) // base64 expands it to tenantValue bytes
	pause := time.NewTicker(tenantPause)
	defer pause.Stop()
	for i := range tenantWrites {
		if _, err := rand.Read(value); err != nil {
			return err
		}
		object := &corev1.ConfigMap{
			ObjectMeta: metav1.ObjectMeta{Name: fmt.Sprint("object-", i%tenantObjects)},
			Data:       map[string]string{"value": base64.StdEncoding.EncodeToString(value)},
		}
		if _, err := maps.Update(ctx, object, metav1.UpdateOptions{}); err != nil {
			return err
		}
		<-pause.C
	}
	return nil
}

// testBorder checks that client c can neither read nor write the keys under prefix, which belongs to another tenant.
func testBorder(t *testing.T, c *clientv3.Client, prefix string) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), waitTimeout)
	defer cancel()
	key := prefix + "configmaps/default/object-0"
	ask := map[string]func() error{
		"get": func() error { _, err := c.Get(ctx, key); return err },
		"get --prefix": func() error {
			_, err := c.Get(ctx, prefix, clientv3.WithPrefix(), clientv3.WithCountOnly())
			return err
		},
		"get all": func() error { _, err := c.Get(ctx, "\x00", clientv3.WithFromKey()); return err },
		"put":     func() error { _, err := c.Put(ctx, key, "stolen"); return err },
		"del":     func() error { _, err := c.Delete(ctx, key); return err },
		"txn, compare": func() error {
			_, err := c.Txn(ctx).If(clientv3.Compare(clientv3.Version(key), ">", 0)).Commit()
			return err
		},
		"txn, else put": func() error { _, err := c.Txn(ctx).Else(clientv3.OpPut(key, "stolen")).Commit(); return err },
		"watch":         func() error { r := <-c.Watch(ctx, prefix, clientv3.WithPrefix()); return r.Err() },
		"compact":       func() error { _, err := c.Compact(ctx, 1); return err },
	}
	for what, request := range ask {
		if err := request(); err == nil || !strings.Contains(err.Error(), "permission denied") {
			t.Errorf("%s under %s: %v, want permission denied", what, prefix, err)
		}
	}
}

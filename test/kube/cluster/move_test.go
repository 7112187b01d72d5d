package cluster

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"maps"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/protobuf/proto"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/ports"
)

// The ballast is 100 MB of Secrets.
const (
	ballastCount  = 1000
	ballastSize   = 100_000
	ballastPrefix = "/registry/secrets/default/ballast-"
)

// TestMove moves a control plane under load from three members of etcd to three of Keelson, and from there to two servers on Postgres.
// No request may fail, no watch may end or miss an event, no watch cache may start again, and the controllers must keep their leaders.
// The longest wait of a request is only logged.
func TestMove(t *testing.T) {
	etcd := newMembers(t, "etcd")
	etcd.start(t)
	m := startMovingPlane(t, etcd)
	ballast := etcd.ballast(t)

	for _, next := range []*backend{newMembers(t, "keelson"), newPostgresServers(t)} {
		m.moveTo(t, next)
	}

	equal := func(a, b *mvccpb.KeyValue) bool { return proto.Equal(a, b) }
	if got := m.owner.ballast(t); len(got) != ballastCount || !slices.EqualFunc(got, ballast, equal) {
		t.Errorf("the ballast has changed: it has %d keys, and had %d", len(got), len(ballast))
	}
	m.apis[0].await(t, "the expiry of the Events that were moved", m.owner.expiredUpTo(m.movedAt))
	for _, api := range m.apis {
		api.stopLoad(t)
	}
	m.load.client = m.apis[0].kube // the port has changed
	assert.OK(t, errors.Join(m.load.check(t.Context()), firstErrors(m.load.wrong)))
}

// movingPlane is two kube-apiservers under load, and the controllers.
type movingPlane struct {
	owner *backend
	// movedAt is the last revision of the previous owner.
	movedAt int64
	apis    [2]*loadedAPI
	// balancer leads the controllers to one of the kube-apiservers.
	balancer    *cable
	controllers *Cluster
	// load has the writes through both kube-apiservers.
	load *load
}

func startMovingPlane(t *testing.T, owner *backend) *movingPlane {
	m := &movingPlane{owner: owner}
	first := emptyHarness(t)
	first.storage = owner.storage()
	options := owner.access()
	// The test compacts by itself. On a busy machine, a copy can take longer than a short interval, and must then be made again.
	options.Flags = []string{"--etcd-compaction-interval=0"}
	first.startAPI(t, options)
	t.Cleanup(func() { killAPI(first) })
	fillBallast(t, first)

	// The second kube-apiserver accepts the same certificates and tokens.
	second := emptyHarness(t)
	second.cluster = &Cluster{options: first.cluster.options, authority: first.cluster.authority}
	second.cluster.options.Dir = second.dir
	key, err := os.ReadFile(first.cluster.file("service-accounts.key"))
	assert.OK(t, errors.Join(err, os.WriteFile(second.cluster.file("service-accounts.key"), key, 0o600)))
	t.Cleanup(func() { killAPI(second) })
	restartAPI(t, second, owner)

	m.load = newLoad(first, metav1.NamespaceDefault)
	for i, h := range []*harness{first, second} {
		m.apis[i] = &loadedAPI{harness: h, name: fmt.Sprint("api", i), load: m.load}
	}
	m.startControllers(t)
	for _, api := range m.apis {
		api.startLoad(t)
	}
	return m
}

func fillBallast(t *testing.T, h *harness) {
	h.await(t, "the default namespace", func(ctx context.Context) error {
		_, err := h.kube.CoreV1().Namespaces().Get(ctx, metav1.NamespaceDefault, metav1.GetOptions{})
		return err
	})
	for i := range ballastCount {
		data := make([]byte, ballastSize)
		rand.Read(data)
		secret := &corev1.Secret{ObjectMeta: metav1.ObjectMeta{Name: fmt.Sprint("ballast-", i)}, Data: map[string][]byte{"data": data}}
		_, err := h.kube.CoreV1().Secrets(metav1.NamespaceDefault).Create(t.Context(), secret, metav1.CreateOptions{})
		assert.OK(t, err)
	}
}

// killAPI ends the kube-apiserver. An orderly stop takes seconds.
func killAPI(h *harness) {
	for _, p := range h.cluster.processes {
		p.Kill()
	}
}

// restartAPI starts the kube-apiserver on other storage servers. It gets a new port.
func restartAPI(t *testing.T, h *harness, to *backend) {
	t.Helper()
	killAPI(h)
	c, access := h.cluster, to.access()
	c.processes = nil
	c.options.StorageEndpoint = to.urls()
	c.options.StorageCA, c.options.StorageCert, c.options.StorageKey = access.StorageCA, access.StorageCert, access.StorageKey
	assert.OK(t, c.startAPIServer(t.Context()))
	h.connect(t)
}

func (m *movingPlane) startControllers(t *testing.T) {
	first := m.apis[0].cluster
	port, err := ports.Free()
	assert.OK(t, err)
	m.balancer = &cable{from: ports.At(port), to: ports.At(first.port)}
	listener, err := m.balancer.listen(t.Context())
	assert.OK(t, err)
	t.Cleanup(func() { listener.Close() })

	m.controllers = &Cluster{options: first.options, authority: first.authority, port: port}
	m.controllers.options.NoKwok = true
	t.Cleanup(func() {
		if t.Failed() {
			t.Log(m.controllers.Tails(30))
		}
		m.controllers.Stop()
	})
	assert.OK(t, m.controllers.StartControllers())
	m.apis[0].createNamespace(t, "before")
}

// moveTo takes the operator's steps, and kills the old servers at the end.
func (m *movingPlane) moveTo(t *testing.T, standby *backend) {
	source := m.owner
	t.Logf("moving from %s to %s", source.name, standby.name)
	source.compact(t)
	standby.follow(source)
	standby.start(t)
	standby.awaitCopy(t, source.revision(t))

	m.repoint(t, 0, standby)
	if out, err := standby.cutover(t, "--yes"); err == nil || !strings.Contains(out, "--ignore-clients") {
		t.Fatalf("keelson cutover returned %v, although a kube-apiserver uses the source:\n%s", err, out)
	}
	m.repoint(t, 1, standby)
	standby.compact(t) // the watches of idle resources are now behind a compaction, and must still resume
	awaitMembers(t, "a dry run that finds no obstacle", func(context.Context) error {
		if out, err := standby.cutover(t, "--dry-run"); err != nil {
			return fmt.Errorf("%w\n%s", err, out)
		}
		return nil
	})

	m.cutover(t, standby)
	m.movedAt = source.revision(t)
	for _, s := range source.servers {
		if _, err := source.dial(t, s.URL()).Put(t.Context(), "late", ""); !errors.Is(err, rpctypes.ErrCorrupt) {
			t.Errorf("a put at the fenced %s returned %v, want %v", s.Name, err, rpctypes.ErrCorrupt)
		}
	}
	for _, s := range source.servers {
		assert.OK(t, s.Kill())
	}
	m.owner = standby
	m.apis[0].createNamespace(t, "on-"+standby.name)
	m.awaitLoad(t)
}

// repoint restarts one kube-apiserver on the standby. The other one keeps its load, and serves the controllers.
func (m *movingPlane) repoint(t *testing.T, i int, standby *backend) {
	api, other := m.apis[i], ports.At(m.apis[1-i].cluster.port)
	m.balancer.detour.Store(&other)
	api.stopLoad(t)
	restartAPI(t, api.harness, standby)
	api.startLoad(t)
	m.awaitLoad(t)
}

// cutover runs the command, and checks that Kubernetes has noticed nothing.
func (m *movingPlane) cutover(t *testing.T, standby *backend) {
	leaders := m.awaitRenewals(t)
	var before [2]map[string]string
	for i, api := range m.apis {
		before[i] = api.disturbances(t)
		api.mark()
	}

	// The default of --max-pause would make this a test of the machine's speed.
	out, err := standby.cutover(t, "--yes", "--max-pause=30s")
	if err != nil {
		t.Fatalf("keelson cutover: %v\n%s", err, out)
	}
	t.Logf("keelson cutover:\n%s", out)
	for _, api := range m.apis {
		api.logLongestWaits(t)
	}

	m.awaitLoad(t)
	for _, api := range m.apis {
		api.checkIdleWatch(t)
	}
	for name, leader := range m.awaitRenewals(t) {
		if leader.Holder != leaders[name].Holder {
			t.Errorf("the leader of %s is %s, and was %s", name, leader.Holder, leaders[name].Holder)
		}
	}
	for i, api := range m.apis {
		if after := api.disturbances(t); !maps.Equal(after, before[i]) {
			maps.DeleteFunc(after, func(series, value string) bool { return before[i][series] == value })
			t.Errorf("these counters of %s have risen: %v", api.name, after)
		}
	}
}

// awaitRenewals waits until both controllers have renewed their leases. A controller that has lost its lease exits.
func (m *movingPlane) awaitRenewals(t *testing.T) (leaders map[string]Leader) {
	t.Helper()
	began := time.Now()
	m.apis[0].await(t, "renewed leases", func(ctx context.Context) (err error) {
		assert.OK(t, m.controllers.Exited())
		leaders, err = Leaders(ctx, m.apis[0].kube)
		for name, leader := range leaders {
			if leader.Renewed.Before(began) {
				return fmt.Errorf("%s has last renewed at %v", name, leader.Renewed)
			}
		}
		return err
	})
	return leaders
}

// awaitLoad waits until both kube-apiservers have served more requests, and their watches have all acknowledged writes.
func (m *movingPlane) awaitLoad(t *testing.T) {
	t.Helper()
	for _, api := range m.apis {
		api.mark()
	}
	for _, api := range m.apis {
		api.awaitSteady(t)
		api.checkWatch(t)
	}
}

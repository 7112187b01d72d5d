package cluster

import (
	"context"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/watch"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/launch"
	"github.com/keelson-io/keelson/test/kube/storage"
)

// kineSQLite returns kine's endpoint for a file, with the parameters that k3s uses.
func kineSQLite(file string) string {
	return "sqlite://" + file + "?_journal=WAL&cache=shared&_busy_timeout=30000&_txlock=immediate"
}

// startKine starts the real kine, and passes the database argument as --endpoint.
func startKine(t *testing.T, h *harness, database string) *launch.Server {
	t.Helper()
	return storage.Run(t, kineOptions(h, database))
}

func kineOptions(h *harness, database string) launch.Options {
	flags := []string{"--endpoint=" + launch.KineEndpoint(database)}
	return launch.Options{Binary: "kine", Syntax: launch.Kine, Dir: h.dir, Flags: flags, StopTimeout: time.Minute}
}

// TestInPlaceOfKine runs kube-apiserver on kine, then on Keelson with the same command line, and then on kine again.
func TestInPlaceOfKine(t *testing.T) {
	t.Run("SQLite", func(t *testing.T) {
		t.Parallel()
		h := emptyHarness(t)
		k := newKineHost(t, h, kineSQLite(filepath.Join(h.dir, "state.db")))
		k.replaceKine(t)
		onKeelson := h.objects(t, kineNamespace)
		k.stop(t)

		// A rollback needs no command, and kine has Keelson's writes. The objects keep their resource versions.
		k.start(t, k.kine)
		k.wantObjects(t, onKeelson)
		changes := h.changeMaps(t, "on-kine-again")
		onKine := h.objects(t, kineNamespace)
		k.stop(t)

		k.start(t, k.keelson)
		k.wantObjects(t, onKine)
		h.watchAcross(t, changes, "on-keelson-again")
	})
	t.Run("Postgres", func(t *testing.T) {
		t.Parallel()
		place, err := storage.Postgres(t.Context())
		assert.OK(t, err)
		database, err := url.Parse(place.URL)
		assert.OK(t, err)
		database.Path = "/" + place.Name // kine creates the database
		k := newKineHost(t, emptyHarness(t), database.String())
		k.replaceKine(t)
		onKeelson := k.objects(t, kineNamespace)
		k.stop(t)

		ctx, cancel := context.WithTimeout(t.Context(), waitTimeout)
		defer cancel()
		out, err := exec.CommandContext(ctx, launch.Binary(t, "keelson"), "kine", "release", "--endpoint="+database.String()).CombinedOutput()
		if err != nil {
			t.Fatalf("keelson kine release: %v\n%s", err, out)
		}
		t.Logf("keelson kine release:\n%s", out)

		k.start(t, k.kine)
		k.wantObjects(t, onKeelson)
		k.changeMaps(t, "on-kine-again")
	})
}

const kineNamespace = "replaced"

// kineHost is a control plane whose storage server is either kine or Keelson, with one command line.
type kineHost struct {
	*harness
	server *launch.Server
	// kine is the real binary, and keelson is a link with the same name.
	kine, keelson string
}

// newKineHost starts no process. The database argument is the value of --endpoint.
func newKineHost(t *testing.T, h *harness, database string) *kineHost {
	t.Helper()
	k := &kineHost{harness: h, kine: launch.Binary(t, "kine"), keelson: filepath.Join(h.dir, "kine")}
	assert.OK(t, os.Symlink(launch.Binary(t, "keelson"), k.keelson))
	k.server = launch.Prepare(t, kineOptions(h, database))
	h.storage = []server{k.server}
	return k
}

func (k *kineHost) startStorage(t *testing.T, binary string) {
	t.Helper()
	k.server.Binary = binary
	assert.OK(t, k.server.Start(t.Context()))
	if log := k.server.Output(); strings.Contains(log, "Keelson in place of kine") != (binary == k.keelson) {
		t.Fatalf("%s has started the wrong server:\n%s", binary, log)
	}
}

// start starts a storage server and kube-apiserver.
func (k *kineHost) start(t *testing.T, binary string) {
	t.Helper()
	k.startStorage(t, binary)
	// Turn off the watch cache for config maps, so that the storage server serves the watches. The test starts a watch at a revision
	// from before kube-apiserver's restart, and the cache would not have such old events.
	k.startAPI(t, Options{Flags: []string{"--watch-cache-sizes=configmaps#0", "--etcd-compaction-interval=0"}})
}

func (k *kineHost) stop(t *testing.T) {
	t.Helper()
	k.cluster.Stop()
	assert.OK(t, k.server.Stop())
}

func (k *kineHost) fill(t *testing.T) {
	t.Helper()
	k.kubectl(t, "", "create", "namespace", kineNamespace)
	k.createSecret(t, "cached")
	k.writeObjects(t, kineNamespace)
}

func (k *kineHost) createSecret(t *testing.T, name string) *corev1.Secret {
	t.Helper()
	secret := &corev1.Secret{ObjectMeta: metav1.ObjectMeta{Name: name}, StringData: map[string]string{"key": "value"}}
	secret, err := k.kube.CoreV1().Secrets(kineNamespace).Create(t.Context(), secret, metav1.CreateOptions{})
	assert.OK(t, err)
	return secret
}

func (k *kineHost) wantObjects(t *testing.T, want string) {
	t.Helper()
	if got := k.objects(t, kineNamespace); got != want || !strings.Contains(got, "object-1\n") {
		t.Fatalf("%s serves\n%s\nwant\n%s", k.server.Binary, got, want)
	}
}

// replaceKine writes through kine, and then through Keelson, which keeps running.
func (k *kineHost) replaceKine(t *testing.T) {
	t.Helper()
	k.start(t, k.kine)
	k.fill(t)
	changes := k.changeMaps(t, "on-kine")
	objects := k.objects(t, kineNamespace)
	k.stop(t)

	k.start(t, k.keelson)
	k.wantObjects(t, objects)
	k.watchAcross(t, changes, "on-keelson")
}

// mapChange is a write to a config map, as a watch must report it.
type mapChange struct {
	kind   watch.EventType
	object *corev1.ConfigMap
}

// changeMaps makes four changes and returns them. It updates a config map that writeObjects created, creates two new config maps, and
// deletes the second new one.
func (h *harness) changeMaps(t *testing.T, name string) []mapChange {
	t.Helper()
	ctx, maps := t.Context(), h.kube.CoreV1().ConfigMaps(kineNamespace)
	must := func(object *corev1.ConfigMap, err error) *corev1.ConfigMap {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
		return object
	}
	old := must(maps.Get(ctx, "object-1", metav1.GetOptions{}))
	old.Data[name] = "changed"
	updated := must(maps.Update(ctx, old, metav1.UpdateOptions{}))
	kept := must(maps.Create(ctx, &corev1.ConfigMap{ObjectMeta: metav1.ObjectMeta{Name: name}}, metav1.CreateOptions{}))
	gone := must(maps.Create(ctx, &corev1.ConfigMap{ObjectMeta: metav1.ObjectMeta{Name: name + "-gone"}}, metav1.CreateOptions{}))
	if err := maps.Delete(ctx, gone.Name, metav1.DeleteOptions{}); err != nil {
		t.Fatal(err)
	}
	return []mapChange{{watch.Modified, updated}, {watch.Added, kept}, {watch.Added, gone}, {watch.Deleted, gone}}
}

// watchAcross checks that a watch can start in the history that a previous storage server wrote. The slice "earlier" lists that server's
// changes. The watch starts after the first change. It must report the remaining changes, and then the changes that watchAcross makes.
func (h *harness) watchAcross(t *testing.T, earlier []mapChange, name string) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), waitTimeout)
	defer cancel()
	w, err := h.kube.CoreV1().ConfigMaps(kineNamespace).Watch(ctx, metav1.ListOptions{ResourceVersion: earlier[0].object.ResourceVersion})
	if err != nil {
		t.Fatal(err)
	}
	defer w.Stop()
	for _, want := range slices.Concat(earlier[1:], h.changeMaps(t, name)) {
		event := <-w.ResultChan()
		got, ok := event.Object.(*corev1.ConfigMap)
		if ok && event.Type == watch.Deleted {
			// Ignore the resource version of a deletion. The test cannot know it, because Delete does not return it.
			got.ResourceVersion = want.object.ResourceVersion
		}
		if event.Type != want.kind || !reflect.DeepEqual(got, want.object) {
			t.Fatalf("%s: the watch reports %s %v, want %s %v", name, event.Type, event.Object, want.kind, want.object)
		}
	}
}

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
	return storage.Run(t, launch.Options{Binary: "kine", Syntax: launch.Kine, Dir: h.dir, Flags: []string{"--endpoint=" + database}, StopTimeout: time.Minute})
}

// TestInPlaceOfKine runs kube-apiserver on kine, then on Keelson with the same command line, and then on kine again.
func TestInPlaceOfKine(t *testing.T) {
	t.Run("SQLite", func(t *testing.T) {
		t.Parallel()
		h := emptyHarness(t)
		replaceKine(t, h, kineSQLite(filepath.Join(h.dir, "state.db")))
	})
	t.Run("Postgres", func(t *testing.T) {
		t.Parallel()
		place, err := storage.Postgres(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		database, err := url.Parse(place.URL)
		if err != nil {
			t.Fatal(err)
		}
		database.Path = "/" + place.Name // kine creates the database
		replaceKine(t, emptyHarness(t), database.String())
	})
}

const kineNamespace = "replaced"

func replaceKine(t *testing.T, h *harness, database string) {
	k := startKine(t, h, database)
	h.storage = []server{k}
	original, keelson, link := k.Binary, filepath.Join(h.binDir, "keelson"), filepath.Join(h.dir, "kine")
	if err := os.Symlink(keelson, link); err != nil {
		t.Fatal(err)
	}
	// Turn off the watch cache for config maps, so that the storage server serves the watches. The test starts a watch at a revision
	// from before kube-apiserver's restart, and the cache would not have such old events.
	api := Options{Flags: []string{"--watch-cache-sizes=configmaps#0", "--etcd-compaction-interval=0"}}
	stop := func() {
		t.Helper()
		h.cluster.Stop()
		if err := k.Stop(); err != nil {
			t.Fatal(err)
		}
	}
	start := func(binary, want string) {
		t.Helper()
		k.Binary = binary
		if err := k.Start(t.Context()); err != nil {
			t.Fatalf("restart the storage server: %v", err)
		}
		h.startAPI(t, api)
		if got := h.objects(t, kineNamespace); got != want || !strings.Contains(got, "object-1\n") {
			t.Fatalf("%s serves\n%s\nwant\n%s", binary, got, want)
		}
	}

	h.startAPI(t, api)
	h.kubectl(t, "", "create", "namespace", kineNamespace)
	h.kubectl(t, "", "--namespace="+kineNamespace, "create", "secret", "generic", "cached", "--from-literal=key=value")
	h.writeObjects(t, kineNamespace)
	onKine := h.changeMaps(t, "on-kine")
	objects := h.objects(t, kineNamespace)
	stop()

	start(link, objects)
	if log := k.Output(); !strings.Contains(log, "Keelson in place of kine") {
		t.Fatalf("the link did not start Keelson:\n%s", log)
	}
	h.watchAcross(t, onKine, "on-keelson")
	stop()

	ctx, cancel := context.WithTimeout(t.Context(), waitTimeout)
	defer cancel()
	out, err := exec.CommandContext(ctx, keelson, "kine", "release", "--endpoint="+database).CombinedOutput()
	if err != nil {
		t.Fatalf("keelson kine release: %v\n%s", err, out)
	}
	t.Logf("keelson kine release:\n%s", out)

	// kine must serve the data that it had when it stopped. The writes made through Keelson are not in kine's table.
	start(original, objects)
	h.watchAcross(t, onKine, "on-kine-again")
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

package cluster

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	corev1 "k8s.io/api/core/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/labels"

	"github.com/keelson-io/keelson/test/kit/launch"
	"github.com/keelson-io/keelson/test/kit/ports"
	"github.com/keelson-io/keelson/test/kube/process"
	"github.com/keelson-io/keelson/test/kube/storage"
)

// backedUp is a control plane on one server with continuous backup.
type backedUp struct {
	*harness
	server *launch.Server
	place  string // the flag that names the backup
}

// TestContinuousBackup follows a user through two lost disks and one mistake. The server's command line never changes.
func TestContinuousBackup(t *testing.T) {
	const namespace = "precious"
	h := &backedUp{harness: emptyHarness(t)}
	place := filepath.Join(h.dir, "backup")
	h.place = "--from=" + place
	h.server = storage.Run(t, launch.Options{Dir: h.dir, Flags: []string{"--backup-continuous=500ms", "--backup-to=" + place, "--restore-if-empty"}})
	h.storage = []server{h.server}
	h.startAPI(t, Options{ControllerFlags: outlastRestore})
	if err := h.cluster.StartControllers(); err != nil {
		t.Fatal(err)
	}
	h.createNodes(t)
	h.createNamespace(t, namespace)
	h.createMap(t, namespace, "first")
	h.kubectl(t, deployment("shop:1", 3), "--namespace="+namespace, "apply", "-f", "-")
	h.awaitPods(t, namespace, "shop:1", 3)
	want, moment := h.contents(t, namespace), time.Now().UTC().Format(time.RFC3339Nano)

	h.kubectl(t, "", "delete", "namespace", namespace, "--timeout=150s")
	compact(t, h.client(t))
	_ = t.Run("LostDisk", func(t *testing.T) { h.testLostDisk(t, "once") }) &&
		t.Run("LostAgain", func(t *testing.T) { h.testLostDisk(t, "twice") }) &&
		t.Run("TimeMachine", func(t *testing.T) { h.testTimeMachine(t, namespace, moment, want) }) &&
		t.Run("Rewind", func(t *testing.T) { h.testRewind(t, namespace, moment, want) })
}

// createMap creates a config map, and returns its revision.
func (h *harness) createMap(t *testing.T, namespace, name string) int64 {
	t.Helper()
	object := &corev1.ConfigMap{ObjectMeta: metav1.ObjectMeta{Name: name}, Data: map[string]string{"key": name}}
	object, err := h.kube.CoreV1().ConfigMaps(namespace).Create(t.Context(), object, metav1.CreateOptions{})
	if err != nil {
		t.Fatal(err)
	}
	revision, err := strconv.ParseInt(object.ResourceVersion, 10, 64)
	if err != nil {
		t.Fatal(err)
	}
	return revision
}

// contents describes a namespace, its config map and its deployment. A recreated object would have another UID.
func (h *harness) contents(t *testing.T, namespace string, flags ...string) string {
	t.Helper()
	return h.kubectl(t, "", append(flags, "--namespace="+namespace, "get", "namespace/"+namespace, "configmap/first", "deployment/"+application,
		`--output=jsonpath={range .items[*]}{.kind} {.metadata.uid} {.data} {.spec.replicas}{"\n"}{end}`)...)
}

var listedRevision = regexp.MustCompile(`"revision": ?(\d+)`)

// awaitSafe waits until the backup has a revision.
func (h *backedUp) awaitSafe(t *testing.T, revision int64) {
	t.Helper()
	h.await(t, fmt.Sprint("revision ", revision, " in the backup"), func(ctx context.Context) error {
		out, err := exec.CommandContext(ctx, filepath.Join(h.binDir, "keelson"), "backup", "list", "--json", h.place).CombinedOutput()
		for _, m := range listedRevision.FindAllStringSubmatch(string(out), -1) {
			if listed, _ := strconv.ParseInt(m[1], 10, 64); listed >= revision {
				return nil
			}
		}
		return fmt.Errorf("keelson backup list says %s (%v)", out, err)
	})
}

// testLostDisk deletes the data directory under a running control plane, and starts the server once.
func (h *backedUp) testLostDisk(t *testing.T, namespace string) {
	h.createNamespace(t, namespace)
	seen := informer(t, h.harness, namespace)
	h.kubectl(t, deployment("shop:1", 3), "--namespace="+namespace, "apply", "-f", "-")
	h.awaitPods(t, namespace, "shop:1", 3)
	before := h.createMap(t, namespace, "first")
	want := h.contents(t, namespace)
	h.awaitSafe(t, before)

	h.server.Kill()
	if err := os.RemoveAll(h.server.DataDir); err != nil {
		t.Fatal(err)
	}
	if err := h.server.Start(t.Context()); err != nil {
		t.Fatal(err)
	}

	h.await(t, "kube-apiserver's caches to follow the restored store", func(ctx context.Context) error {
		for _, resource := range []string{"pods", "nodes", "configmaps"} {
			var list metav1.PartialObjectMetadataList
			text, err := h.kube.CoreV1().RESTClient().Get().Resource(resource).Param("resourceVersion", "0").DoRaw(ctx)
			if err == nil {
				err = json.Unmarshal(text, &list)
			}
			if revision, _ := strconv.ParseInt(list.ResourceVersion, 10, 64); revision < before+wellAbove {
				return fmt.Errorf("the %s are at revision %d, and were at %d before the loss (%v)", resource, revision, before, err)
			}
		}
		return nil
	})
	if got := h.contents(t, namespace); got != want {
		t.Errorf("after the restore the namespace has\n%swant\n%s", got, want)
	}
	h.createMap(t, namespace, "second")
	h.await(t, "an old informer to see both config maps", func(context.Context) error {
		cached, err := seen.List(labels.Everything())
		if err != nil {
			return err
		}
		return wantCount(len(slices.DeleteFunc(cached, func(m *corev1.ConfigMap) bool { return m.Data["key"] == "" })), 2)
	})
	if err := h.cluster.RestartKwok(); err != nil {
		t.Fatal(err)
	}
	h.kubectl(t, deployment("shop:2", 2), "--namespace="+namespace, "apply", "-f", "-")
	h.awaitPods(t, namespace, "shop:2", 2)
}

// wellAbove is far more revisions than the control plane writes in this test.
const wellAbove = 100_000

// testTimeMachine pastes the line that "keelson at" prints for kube-apiserver.
func (h *backedUp) testTimeMachine(t *testing.T, namespace, moment, want string) {
	at, err := startProgram(filepath.Join(h.dir, "at.log"), filepath.Join(h.binDir, "keelson"), "at", moment, h.place)
	if err != nil {
		t.Fatal(err)
	}
	defer at.Stop(t.Context())
	ctx, cancel := context.WithTimeout(t.Context(), waitTimeout)
	defer cancel()
	if err := at.AwaitLog(ctx, "Ctrl-C"); err != nil {
		t.Fatal(err)
	}
	guide := at.Output()
	port, err := ports.Free()
	if err != nil {
		t.Fatal(err)
	}
	// Only the port is changed, because the printed one may be taken.
	pasted := func(program, more string) []string {
		line := regexp.MustCompile(`(?m)^  ` + program + ` (.*\\\n)*.*`).FindString(guide)
		if line == "" {
			t.Fatalf("keelson at prints no line for %s:\n%s", program, guide)
		}
		return []string{"-c", "exec " + h.binDir + "/" + strings.TrimSpace(line) + " " + more}
	}
	api, err := startProgram(filepath.Join(h.dir, "past-apiserver.log"), "/bin/sh", pasted("kube-apiserver", fmt.Sprint("--secure-port=", port))...)
	if err != nil {
		t.Fatal(err)
	}
	defer api.Kill()
	var listed []byte
	kubectl := pasted("kubectl", fmt.Sprint("--server=https://127.0.0.1:", port))
	err = api.Await(ctx, "the namespaces", func(ctx context.Context) (err error) {
		if listed, err = exec.CommandContext(ctx, "/bin/sh", kubectl...).CombinedOutput(); err != nil {
			return fmt.Errorf("%w: %s", err, listed)
		}
		return nil
	})
	if err != nil {
		t.Fatalf("%v\n%s", err, process.Tail(at.LogFile(), 10))
	}
	if !regexp.MustCompile(`(?m)^`+namespace+` +Active`).Match(listed) || strings.Contains(string(listed), "once") {
		t.Errorf("the past has these namespaces, want %s and no later one:\n%s", namespace, listed)
	}
	kubeconfig := regexp.MustCompile(`--kubeconfig=\S+`).FindString(guide)
	if got := h.contents(t, namespace, kubeconfig, fmt.Sprint("--server=https://127.0.0.1:", port)); got != want {
		t.Errorf("in the past the namespace has\n%swant\n%s", got, want)
	}
}

// testRewind brings the namespace back from the backup. The running store has never had its history.
func (h *backedUp) testRewind(t *testing.T, namespace, moment, want string) {
	if _, err := h.kube.CoreV1().Namespaces().Get(t.Context(), namespace, metav1.GetOptions{}); !apierrors.IsNotFound(err) {
		t.Fatalf("before the rewind the namespace is there: %v", err)
	}
	h.keelson(t, "rewind", h.place, "--namespace="+namespace, "--to="+moment, "--exclude=/registry/pods/", "--exclude=/registry/events/", "--apply")
	h.awaitPods(t, namespace, "shop:1", 3)
	if got := h.contents(t, namespace); got != want {
		t.Errorf("after the rewind the namespace has\n%swant\n%s", got, want)
	}
}

package cluster

import (
	"context"
	"fmt"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/keelson-io/keelson/test/kit/launch"
	"github.com/keelson-io/keelson/test/kube/storage"
)

// TestMigrated migrates a control plane from kine on SQLite (the setup of k3s) to Keelson and back.
// The objects must stay the same, and the controllers must keep working.
//
// The migration to Keelson keeps the revisions. The migration back must renumber them, because kine allows only one change per revision.
// Keelson's history breaks that rule when several Kubernetes events expire and are deleted in one revision.
func TestMigrated(t *testing.T) {
	h := emptyHarness(t)
	first := filepath.Join(h.dir, "state.db")
	h.storage = []server{startKine(t, h, kineSQLite(first))}
	h.startAPI(t, Options{})
	if err := h.cluster.StartControllers(); err != nil {
		t.Fatal(err)
	}
	const namespace = "moved"
	h.createNodes(t)
	h.createNamespace(t, namespace)
	h.kubectl(t, deployment("shop:1", 5), "--namespace="+namespace, "apply", "-f", "-")
	h.awaitPods(t, namespace, "shop:1", 5)
	h.writeObjects(t, namespace)
	before := h.dumpAndStop(t, namespace)

	// Killing kine leaves the last changes in SQLite's write-ahead log.
	h.storage[0].Kill()
	data := filepath.Join(h.dir, "keelson.data")
	out := h.migrate(t, "kine+sqlite:"+first, "dir:"+data)
	t.Logf("from kine to Keelson:\n%s", out)
	keelson := storage.Run(t, launch.Options{Dir: h.dir, StopAtEnd: true})
	h.storage = []server{keelson}
	h.resume(t, namespace, before, 8)
	h.await(t, "the expiry of events", func(ctx context.Context) error {
		events, err := h.kube.CoreV1().Events(namespace).List(ctx, metav1.ListOptions{})
		if err != nil {
			return err
		}
		return wantCount(len(events.Items), 0)
	})
	before = h.dumpAndStop(t, namespace)

	if err := keelson.Stop(); err != nil {
		t.Fatal(err)
	}
	second := filepath.Join(h.dir, "back.db")
	out = h.migrate(t, "dir:"+data, "kine+sqlite:"+second, "--yes", "--renumber")
	t.Logf("from Keelson to kine:\n%s", out)
	h.storage = []server{startKine(t, h, kineSQLite(second))}
	h.resume(t, namespace, resourceVersion.ReplaceAllString(before, ""), 3)
}

var resourceVersion = regexp.MustCompile(`resourceVersion: "\d+"\n`)

// writeObjects makes, changes and deletes objects.
func (h *harness) writeObjects(t *testing.T, namespace string) {
	t.Helper()
	maps := h.kube.CoreV1().ConfigMaps(namespace)
	for i := range 60 {
		object := &corev1.ConfigMap{ObjectMeta: metav1.ObjectMeta{Name: fmt.Sprintf("object-%d", i)}, Data: map[string]string{"key": strings.Repeat("x", i*100)}}
		object, err := maps.Create(t.Context(), object, metav1.CreateOptions{})
		if err == nil && i%2 == 0 {
			object.Data["more"] = "y"
			_, err = maps.Update(t.Context(), object, metav1.UpdateOptions{})
		}
		if err == nil && i%3 == 0 {
			err = maps.Delete(t.Context(), object.Name, metav1.DeleteOptions{})
		}
		if err != nil {
			t.Fatal(err)
		}
	}
}

// dumpAndStop stops the controllers, reads the namespace's objects, and stops kube-apiserver. It returns the objects.
func (h *harness) dumpAndStop(t *testing.T, namespace string) string {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), waitTimeout)
	defer cancel()
	for c := h.cluster; len(c.processes) > 1; {
		last := len(c.processes) - 1
		_ = c.processes[last].Stop(ctx) // ignore the error: this test does not check how a component stops
		c.processes = c.processes[:last]
	}
	objects := h.objects(t, namespace)
	h.cluster.Stop()
	return objects
}

// objects returns the namespace's objects as YAML, with resource versions.
func (h *harness) objects(t *testing.T, namespace string) string {
	t.Helper()
	return h.kubectl(t, "", "--namespace="+namespace, "get", "deployments,replicasets,pods,configmaps,secrets,serviceaccounts", "--output=yaml")
}

// resume starts the control plane on the migrated data, and checks that the namespace's objects match the given YAML.
// It compares resource versions only if that YAML contains them. Then it scales the deployment and waits for the pods.
func (h *harness) resume(t *testing.T, namespace, objects string, replicas int) {
	t.Helper()
	h.startAPI(t, Options{})
	got := h.objects(t, namespace)
	if !resourceVersion.MatchString(objects) {
		got = resourceVersion.ReplaceAllString(got, "")
	}
	if got != objects || !strings.Contains(got, "object-1\n") {
		t.Errorf("before it was moved there was\n%s\nand then\n%s", objects, got)
	}
	if err := h.cluster.StartControllers(); err != nil {
		t.Fatal(err)
	}
	h.kubectl(t, "", "--namespace="+namespace, "scale", "deployment/"+application, fmt.Sprintf("--replicas=%d", replicas))
	h.awaitPods(t, namespace, "shop:1", replicas)
}

func (h *harness) migrate(t *testing.T, from, to string, flags ...string) string {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), waitTimeout)
	defer cancel()
	out, err := exec.CommandContext(ctx, filepath.Join(h.binDir, "keelson"), append([]string{"migrate", "--from", from, "--to", to}, flags...)...).CombinedOutput()
	if err != nil {
		t.Fatalf("migrate --from %s --to %s: %v\n%s", from, to, err, out)
	}
	return string(out)
}

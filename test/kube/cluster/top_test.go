package cluster

import (
	"context"
	"crypto/rand"
	"flag"
	"fmt"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	corev1 "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/api/resource"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/keelson-io/keelson/test/kit/launch"
	"github.com/keelson-io/keelson/test/kube/storage"
)

var (
	floodPods = flag.Int("flood-pods", 10, "the number of pods in TestFlood")
	floodFor  = flag.Duration("flood-for", 0, "how long TestFlood lets the clients write before it runs keelson top")
)

const (
	floodedSecrets = "/registry/secrets/ci/"
	floodedMap     = "/registry/configmaps/shop/sync-state"
)

// TestFlood follows an operator through an incident. One client updates a ConfigMap in a loop, and another makes Secrets without end.
// keelson top must name both, and one quota must stop the second while the cluster goes on.
func TestFlood(t *testing.T) {
	h := newFloodHarness(t)
	h.createNamespace(t, "shop")
	h.createNamespace(t, "ci")
	for pods := 0; pods < *floodPods; { // in steps, because each wait is limited
		pods = min(pods+500, *floodPods)
		h.kubectl(t, deployment("shop:1", pods), "--namespace=shop", "apply", "-f", "-")
		h.kubectl(t, "", "--namespace=shop", "rollout", "status", "deployment/"+application)
	}
	// Kubernetes never records managers for an object that was created empty.
	h.kubectl(t, "", "--namespace=shop", "create", "configmap", "sync-state", "--from-literal=lastSync=never")

	payload := strings.Repeat(rand.Text(), 700)
	updates := flood(t, 20*time.Millisecond, func(ctx context.Context, n int) error {
		object := &corev1.ConfigMap{ObjectMeta: metav1.ObjectMeta{Name: "sync-state"}, Data: map[string]string{"lastSync": fmt.Sprint(n), "state": payload[:2000]}}
		_, err := h.kube.CoreV1().ConfigMaps("shop").Update(ctx, object, metav1.UpdateOptions{FieldManager: "sync-operator"})
		return err
	})
	secrets := flood(t, 40*time.Millisecond, func(ctx context.Context, n int) error {
		object := &corev1.Secret{ObjectMeta: metav1.ObjectMeta{Name: fmt.Sprint("token-", n)}, StringData: map[string]string{"token": payload}}
		_, err := h.kube.CoreV1().Secrets("ci").Create(ctx, object, metav1.CreateOptions{FieldManager: "token-minter"})
		return err
	})
	time.Sleep(*floodFor)
	secrets.await(t, h, 100)

	var screen string
	h.await(t, "both clients in keelson top", func(ctx context.Context) error {
		output, err := exec.CommandContext(ctx, filepath.Join(h.binDir, "keelson"), "top", "--once", "--endpoints="+h.storage[0].URL()).CombinedOutput()
		if screen = string(output); err != nil {
			return fmt.Errorf("%w: %s", err, screen)
		}
		for _, words := range [][]string{{floodedMap, "sync-operator"}, {"/registry/secrets/", "token-minter"}, {"lastSync"}} {
			if !hasLine(screen, words) {
				return fmt.Errorf("no line has %q:\n%s", words, screen)
			}
		}
		return nil
	})
	t.Logf("keelson top --once\n%s", screen)

	// The Secrets already take more than this.
	t.Logf("keelson quota set\n%s", h.keelson(t, "quota", "set", floodedSecrets, "--bytes=1MB"))
	keys := func() string {
		return h.keelson(t, "get", floodedSecrets, "--prefix", "--keys-only")
	}
	before := keys()
	h.await(t, "a refused Secret", func(context.Context) error {
		if err := secrets.failure.Load(); err == nil || !strings.Contains(*err, floodedSecrets) {
			return fmt.Errorf("the client has made %d Secrets, and no error has named the prefix", secrets.done.Load())
		}
		return nil
	})
	kubectl := exec.CommandContext(t.Context(), filepath.Join(h.binDir, "kubectl"), "--kubeconfig="+h.cluster.Kubeconfig("admin"),
		"--request-timeout="+waitTimeout.String(), "--namespace=ci", "create", "secret", "generic", "one-more")
	refusal, err := kubectl.CombinedOutput()
	if err == nil || !hasLine(string(refusal), []string{"quota", floodedSecrets}) {
		t.Errorf("kubectl ends with %v, want an error that names the quota's prefix", err)
	}
	t.Logf("kubectl create secret\n%s", refusal)

	updates.await(t, h, 10)
	h.kubectl(t, "", "--namespace=shop", "create", "secret", "generic", "elsewhere")
	h.kubectl(t, deployment("shop:1", *floodPods+3), "--namespace=shop", "apply", "-f", "-")
	h.awaitPods(t, "shop", "shop:1", *floodPods+3)
	if alarms, err := h.client(t).AlarmList(t.Context()); err != nil || len(alarms.Alarms) > 0 {
		t.Errorf("the alarms are %v (error %v), want none", alarms, err)
	}
	if after := keys(); after != before {
		t.Errorf("the list of Secrets has grown from %d to %d bytes in spite of the quota", len(before), len(after))
	}
	h.kubectl(t, "", "--namespace=ci", "delete", "secret", "token-0")
}

// newFloodHarness starts a control plane with Kubernetes' own interval of compaction, and with enough nodes for the pods.
func newFloodHarness(t *testing.T) *harness {
	t.Helper()
	h := emptyHarness(t)
	s := storage.Run(t, launch.Options{Dir: h.dir})
	h.storage = []server{s}
	h.startAPI(t, Options{Rate: 500, Flags: []string{"--etcd-compaction-interval=5m", "--event-ttl=1h"}})
	if err := h.cluster.StartControllers(); err != nil {
		t.Fatal(err)
	}
	room := corev1.ResourceList{corev1.ResourcePods: resource.MustParse("110")}
	for i := range *floodPods/100 + 1 {
		node := &corev1.Node{ObjectMeta: metav1.ObjectMeta{Name: fmt.Sprint("node-", i)}, Status: corev1.NodeStatus{Capacity: room, Allocatable: room}}
		if _, err := h.kube.CoreV1().Nodes().Create(t.Context(), node, metav1.CreateOptions{}); err != nil {
			t.Fatal(err)
		}
	}
	return h
}

// flooder is a client that writes until the test ends, and ignores errors, as a broken controller does.
type flooder struct {
	done    atomic.Int64           // the writes that succeeded
	failure atomic.Pointer[string] // the last error
}

func flood(t *testing.T, interval time.Duration, write func(ctx context.Context, n int) error) *flooder {
	f := &flooder{}
	var running sync.WaitGroup
	running.Go(func() {
		for n, tick := 0, time.Tick(interval); t.Context().Err() == nil; n++ {
			if err := write(t.Context(), n); err != nil {
				f.failure.Store(new(err.Error()))
			} else {
				f.done.Add(1)
			}
			<-tick
		}
	})
	t.Cleanup(running.Wait)
	return f
}

// await waits until n more writes have succeeded.
func (f *flooder) await(t *testing.T, h *harness, n int64) {
	t.Helper()
	want := f.done.Load() + n
	h.await(t, "more writes", func(context.Context) error {
		if got := f.done.Load(); got < want {
			return fmt.Errorf("%d have succeeded, want %d", got, want)
		}
		return nil
	})
}

// hasLine reports whether one line of text has all the words.
func hasLine(text string, words []string) bool {
	return slices.ContainsFunc(strings.Split(text, "\n"), func(line string) bool {
		return !slices.ContainsFunc(words, func(word string) bool { return !strings.Contains(line, word) })
	})
}

package cluster

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
)

// TestSuggestedQuotas fills all quotas that keelson top and the manual suggest. A write must fit every quota, so one control plane
// tries them all. It must still start, upgrade itself, elect leaders and delete.
func TestSuggestedQuotas(t *testing.T) {
	h := newFloodHarness(t)
	for _, namespace := range []string{"shop", "ci"} {
		h.createNamespace(t, namespace)
	}
	h.kubectl(t, deployment("shop:1", 2)+quotaObjects, "--namespace=shop", "apply", "-f", "-")
	h.awaitPods(t, "shop", "shop:1", 2)
	h.kubectl(t, "", "wait", "crd/gadgets.example.com", "--for=condition=Established", "--timeout="+waitTimeout.String())
	h.kubectl(t, `{"apiVersion":"example.com/v1","kind":"Gadget","metadata":{"name":"one"}}`, "create", "-f", "-")
	t.Run("top", func(t *testing.T) { tryQuotasOfTop(t, h) })
	fillQuotasOfManual(t, h)

	// A new version finds that some of its objects are missing. After a long stop, so are the leases.
	h.cluster.Stop()
	client := h.client(t)
	missing := strings.Fields(`masterleases/ leases/kube-system/apiserver- leases/kube-system/kube-scheduler
leases/kube-system/kube-controller-manager services/specs/default/ services/endpoints/default/ endpointslices/default/
ipaddresses/ servicecidrs/ ranges/servicenodeports namespaces/kube-node-lease priorityclasses/ flowschemas/
prioritylevelconfigurations/ apiregistration.k8s.io/apiservices/v1.batch clusterroles/system:kube-scheduler clusterroles/view
clusterrolebindings/system:kube-scheduler roles/kube-system/ rolebindings/kube-public/
configmaps/kube-system/extension-apiserver-authentication serviceaccounts/kube-system/namespace-controller`)
	for _, prefix := range missing {
		if _, err := client.Delete(t.Context(), "/registry/"+prefix, clientv3.WithPrefix()); err != nil {
			t.Fatal(err)
		}
	}
	// From now on, custom resources are stored in CBOR.
	h.startAPI(t, Options{Rate: 500, Flags: []string{"--feature-gates=CBORServingAndStorage=true"}})
	if err := h.cluster.StartControllers(); err != nil {
		t.Fatal(err)
	}
	for _, prefix := range missing {
		h.await(t, "a key under "+prefix, func(ctx context.Context) error {
			r, err := client.Get(ctx, "/registry/"+prefix, clientv3.WithPrefix(), clientv3.WithLimit(1))
			if err != nil {
				return err
			}
			return wantCount(len(r.Kvs), 1)
		})
	}
	h.kubectl(t, "", "wait", "endpointslice/kubernetes", "--for=jsonpath={.endpoints[0].addresses[0]}="+advertised, "--timeout="+waitTimeout.String())
	for _, image := range []string{"dns:1", "dns:2"} {
		h.kubectl(t, deployment(image, 1), "--namespace=kube-system", "apply", "-f", "-")
		h.awaitPods(t, "kube-system", image, 1)
	}
	_, err := h.kube.CoreV1().ConfigMaps("ci").Create(t.Context(), &corev1.ConfigMap{ObjectMeta: metav1.ObjectMeta{Name: "more"}}, metav1.CreateOptions{})
	if err == nil || !strings.Contains(err.Error(), "quota exceeded") {
		t.Errorf("an ordinary object: got %v, want a refusal", err)
	}

	h.kubectl(t, "", "drain", "node-0")
	h.kubectl(t, "", "delete", "gadget", "one", "--cascade=foreground")
	h.kubectl(t, "", "delete", "namespace/shop", "namespace/ci", "crd/gadgets.example.com", "node/node-0")
}

const quotaObjects = `---
{apiVersion: policy/v1, kind: PodDisruptionBudget, metadata: {name: all}, spec: {minAvailable: 0, selector: {}}}
---
{apiVersion: v1, kind: ConfigMap, metadata: {name: app, finalizers: [example.com/a, example.com/b, example.com/c]}, data: {count: "0"}}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: gadgets.example.com}
spec:
  group: example.com
  scope: Cluster
  names: {plural: gadgets, kind: Gadget}
  versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object}}}]
`

var quotaCommand = regexp.MustCompile("keelson (quota set /[^`\"\n]* --[^`\"\n]*)")

// tryQuotasOfTop provokes both kinds of suggestion, and pastes them. The clients go on meanwhile.
func tryQuotasOfTop(t *testing.T, h *harness) {
	maps := h.kube.CoreV1().ConfigMaps("shop")
	flood(t, 50*time.Millisecond, func(ctx context.Context, n int) error {
		patch := fmt.Appendf(nil, `{"data":{"count":"%d"}}`, n)
		_, err := maps.Patch(ctx, "app", "application/merge-patch+json", patch, metav1.PatchOptions{FieldManager: "looper"})
		return err
	})
	secrets := flood(t, 50*time.Millisecond, func(ctx context.Context, n int) error {
		object := &corev1.Secret{ObjectMeta: metav1.ObjectMeta{Name: fmt.Sprint("token-", n)}, StringData: map[string]string{"a": "b"}}
		_, err := h.kube.CoreV1().Secrets("ci").Create(ctx, object, metav1.CreateOptions{FieldManager: "minter"})
		return err
	})
	secrets.await(t, h, 50)
	var suggested [][]string
	h.await(t, "two suggestions", func(context.Context) error {
		suggested = quotaCommand.FindAllStringSubmatch(h.keelson(t, "top", "--json"), -1)
		return wantCount(len(suggested), 2)
	})
	for _, s := range suggested {
		command, _, _ := strings.Cut(s[1], " --endpoints")
		t.Log(h.keelson(t, strings.Fields(command)...))
	}
	h.await(t, "a refused Secret", func(context.Context) error {
		if err := secrets.failure.Load(); err == nil || !strings.Contains(*err, "quota exceeded") {
			return fmt.Errorf("%d have passed", secrets.done.Load())
		}
		return nil
	})
	// Under the rate of "app", the first of these would hold up the second for a minute.
	for _, name := range []string{"app-dashboards", "app-rules"} {
		h.kubectl(t, "", "--namespace=shop", "create", "configmap", name, "--from-literal=a="+strings.Repeat("x", 100_000))
	}
	h.kubectl(t, "", "--namespace=shop", "delete", "configmap", "app", "--wait=false")
	for range 3 {
		h.kubectl(t, "", "--namespace=shop", "patch", "configmap", "app", "--type=json", `--patch=[{"op":"remove","path":"/metadata/finalizers/0"}]`)
	}
	h.kubectl(t, "", "--namespace=ci", "delete", "secret", "token-0", "--cascade=foreground")
}

// fillQuotasOfManual sets each quota of the manual, with limits of bytes and keys that are exceeded already.
func fillQuotasOfManual(t *testing.T, h *harness) {
	pages, _ := filepath.Glob("../../../docs/*/*.md")
	limit, found := regexp.MustCompile(`(--bytes|--keys) \S+`), 0
	for _, page := range append(pages, "../../../README.md", "../../../docs/start.md") {
		text, err := os.ReadFile(page)
		if err != nil {
			t.Fatal(err)
		}
		for _, s := range quotaCommand.FindAllStringSubmatch(string(text), -1) {
			command, _, _ := strings.Cut(s[1], " --endpoints")
			h.keelson(t, strings.Fields(limit.ReplaceAllString(command, "$1 1"))...)
			found++
		}
	}
	if found < 5 {
		t.Fatalf("found only %d quotas in the manual", found)
	}
}

//go:build chart

package chart

import (
	"fmt"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"testing"
)

func shell(t *testing.T, script string, args ...string) {
	t.Helper()
	if _, err := run(t.Context(), "", append([]string{"bash", "-eo", "pipefail", "-c", script, "bash"}, args...)...); err != nil {
		t.Fatal(err)
	}
}

// releasedChart returns the path of the first chart that was released.
func releasedChart(t *testing.T) string {
	dir := t.TempDir()
	shell(t, `git -C ../.. archive f08451f0 deploy | tar -xC "$1"`, dir)
	return filepath.Join(dir, "deploy/helm/keelson")
}

// parent returns the path of a chart that has the child once for each alias. The alias "" stands for the child's own name.
func parent(t *testing.T, child string, aliases ...string) string {
	dir := filepath.Join(t.TempDir(), "over-"+filepath.Base(child))
	shell(t, `mkdir -p "$2/charts" && cp -RL "$1" "$2/charts"`, child, dir)
	text := fmt.Sprintf("apiVersion: v2\nname: %s\nversion: 0.0.0-dev\ndependencies:\n", filepath.Base(dir))
	for _, alias := range aliases {
		text += fmt.Sprintf("- {name: %s, version: '>=0.0.0-0', alias: %q}\n", filepath.Base(child), alias)
	}
	if err := os.WriteFile(filepath.Join(dir, "Chart.yaml"), []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	return dir
}

func (o object) selects(workload object) bool {
	selector := o.Spec.Selector
	if inner, ok := selector["matchLabels"].(map[string]any); ok {
		selector = inner
	}
	for key, value := range selector {
		if workload.Spec.Template.Metadata.Labels[key] != value {
			return false
		}
	}
	return true
}

func TestRenderCopies(t *testing.T) {
	uneven := parent(t, parent(t, chart, ""), "a")
	shell(t, `cp -RL "$1" "$2/charts"`, chart, uneven)
	two := parent(t, chart, "a", "b")
	for _, c := range []struct{ path, values, stores string }{
		{two, "a: {fullnameOverride: my-a-keelson}", "my-a-keelson my-keelson"},
		{two, "b: {fullnameOverride: blue}", "my-keelson blue"},
		{two, "{a: {fullnameOverride: red}, b: {fullnameOverride: blue}}", "red blue"},
		{parent(t, chart, "", "b", "Old_DB"), "{b: {fullnameOverride: blue, postgres: {existingSecret: db}}, Old_DB: {fullnameOverride: old}}", "my-keelson blue old"},
		{uneven, "keelson: {fullnameOverride: red}", "red my-keelson"},
	} {
		values := c.values
		all, seen := renderChart(t, c.path, "my", values), map[string]bool{}
		for _, o := range all {
			id := o.Kind + "/" + o.Metadata.Name
			if seen[id] {
				t.Errorf("%s: there are two %s", values, id)
			}
			seen[id] = true
			if o.Kind != "Service" && o.Kind != "PodDisruptionBudget" {
				continue
			}
			for store := range strings.FieldsSeq(c.stores) {
				if got := o.selects(all.find(t, "^(StatefulSet|Deployment)/"+store+"$")); got != (strings.TrimSuffix(o.Metadata.Name, "-headless") == store) {
					t.Errorf("%s: %s selects the pods of %s: %t", values, id, store, got)
				}
			}
		}
	}
}

// TestRenderCopiesNeedNames checks that no name depends on the other copies. helm template cannot see whose volumes a name has.
func TestRenderCopiesNeedNames(t *testing.T) {
	two := parent(t, chart, "a", "b")
	for _, values := range []string{"{}", "a: {fullnameOverride: my-keelson}", "{a: {fullnameOverride: red}, b: {fullnameOverride: red}}"} {
		if _, err := templateChart(t, two, "my", values); err == nil || !strings.Contains(err.Error(), "its own fullnameOverride") {
			t.Errorf("%s: two copies with one name give the error %v", values, err)
		}
	}
}

// TestRenderSoleCopy checks that a copy under an alias keeps its names and selectors, although helm template sees no cluster.
func TestRenderSoleCopy(t *testing.T) {
	all := renderChart(t, parent(t, chart, "etcd"), "my", "{}")
	for _, old := range renderChart(t, parent(t, releasedChart(t), "etcd"), "my", "{}") {
		if o := all.find(t, "^"+old.Kind+"/"+old.Metadata.Name+"$"); !reflect.DeepEqual(o.Spec.Selector, old.Spec.Selector) {
			t.Errorf("the %s %s selects %v, want %v", o.Kind, o.Metadata.Name, o.Spec.Selector, old.Spec.Selector)
		}
	}
}

// TestRenderImages checks every pod, also those of hooks and Jobs.
func TestRenderImages(t *testing.T) {
	path := parent(t, chart, "a")
	for values, want := range map[string]string{
		"{}": `"keelson/etcd:dev" imagePullPolicy: Never`,
		"a: {image: {tag: latest, pullPolicy: Always}}":                                      `"keelson/etcd:latest" imagePullPolicy: Never`,
		"a: {migrate: {from: 'http://old'}}":                                                 `"keelson/etcd:dev" imagePullPolicy: Never`,
		"global: {imageRegistry: {url: x}, storageClass: {name: x}, imagePullSecrets: p}":    `imagePullSecrets: - name: "p"`,
		"a: {image: {repository: mine/etcd}}":                                                `"mine/etcd:dev" imagePullPolicy: IfNotPresent`,
		"global: {imageRegistry: r.example}":                                                 `"r.example/keelson/etcd:dev" imagePullPolicy: IfNotPresent`,
		"{global: {imageRegistry: r.example/}, a: {image: {repository: 'old:5000/k/etcd'}}}": `"r.example/k/etcd:dev"`,
		"{global: {imageRegistry: r.example/k}, a: {image: {repository: r.example/k/etcd}}}": `"r.example/k/etcd:dev"`,
		"{global: {imagePullSecrets: [p, q, {name: r}]}, a: {image: {pullSecrets: [p]}}}":    `imagePullSecrets: - name: "p" - name: "q" - name: "r"`,
	} {
		for _, o := range renderChart(t, path, "my", values) {
			if slices.Contains([]string{"StatefulSet", "Job", "Pod"}, o.Kind) && !strings.Contains(strings.Join(strings.Fields(o.text), " "), want) {
				t.Errorf("%s: the %s %s lacks %s", values, o.Kind, o.Metadata.Name, want)
			}
		}
	}
}

func TestRenderStorageClass(t *testing.T) {
	path := parent(t, chart, "a")
	for values, want := range map[string]string{
		"global: {storageClass: fast, defaultStorageClass: slow}":                   "fast",
		"global: {storageClass: '-'}":                                               "",
		"{global: {defaultStorageClass: slow}, a: {migrate: {from: 'http://old'}}}": "slow",
		"{global: {storageClass: fast}, a: {persistence: {storageClass: own}}}":     "own",
	} {
		if out, err := templateChart(t, path, "my", values); !strings.Contains(out, fmt.Sprintf("storageClassName: %q", want)) {
			t.Errorf("%s does not give the class %q; error %v", values, want, err)
		}
	}
}

// TestCopies upgrades a parent that has the released chart, and adds a second copy in the same step.
func TestCopies(t *testing.T) {
	r := newRelease(t, 4)
	r.chart = parent(t, releasedChart(t), "a")
	r.helm("install")
	r.until("a write", func() error { return r.put(prefix + "old") })

	r.chart = parent(t, chart, "a", "b")
	const second = "--set=b.fullnameOverride=blue,b.replicas=1,a.allowOpenAccess=true,b.allowOpenAccess=true"
	r.refused("keep replicas=3", r.tryHelm("upgrade", second, "--set=a.replicas=1"))
	r.refused("name=keelson, which cannot change", r.tryHelm("upgrade", second, "--set=a.fullnameOverride=red"))
	for _, suffix := range []string{"", "-headless"} {
		r.helm("upgrade", second)
		r.kubectl("rollout", "status", "statefulset", "--timeout="+patience.String())
		for service, want := range map[string]string{name + suffix: "keelson-0 keelson-1 keelson-2", "blue" + suffix: "blue-0"} {
			r.until("the pods of "+service, func() error {
				out := r.kubectl("get", "endpointslices", "-lkubernetes.io/service-name="+service, "-ojsonpath={..targetRef.name}")
				if got := strings.Join(slices.Sorted(strings.FieldsSeq(out)), " "); got != want {
					return fmt.Errorf("they are %q, want %q", got, want)
				}
				return nil
			})
		}
	}
	if old := []string{prefix + "old"}; len(r.missing(r.member(0), old)) != 0 || len(r.missing("blue-0", old)) != 1 {
		t.Error("the key is lost, or is in both stores")
	}
}

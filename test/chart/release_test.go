//go:build chart

package chart

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/child"
	"github.com/keelson-io/keelson/test/kit/relay"
)

var (
	nextTag   = flag.String("next-tag", "next", "another tag of the chart's image, for the upgrade")
	etcdImage = flag.String("etcd-image", "keelson/etcd:etcd", "an image that has the real etcd as 'etcd', and etcdctl")
)

const (
	chart = "../../deploy/helm/keelson"
	// name is the name of each release, and of its Service.
	name = "keelson"
	// password is root's, in the tests with authentication. Without authentication the server ignores it.
	password = `a "$(pass)" word:`
	// patience is the longest wait. Only a hang reaches it.
	patience = 5 * time.Minute
)

// volumes limits the claims of the tests that run side by side.
var volumes = semaphore.NewWeighted(12)

// run runs a program, and returns its output. An error has all that the program printed.
func run(ctx context.Context, input string, args ...string) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, 2*patience)
	defer cancel()
	var out, complaints bytes.Buffer
	cmd := exec.CommandContext(ctx, args[0], args[1:]...)
	cmd.Stdin, cmd.Stdout, cmd.Stderr = strings.NewReader(input), &out, &complaints
	if err := cmd.Run(); err != nil {
		return "", fmt.Errorf("%s: %w\n%s%s", strings.Join(args, " "), err, &out, &complaints)
	}
	return out.String(), nil
}

// release is a release of the chart in a namespace of its own.
type release struct {
	t         *testing.T
	namespace string
	api       string // the URL of kubectl proxy
	service   string
	chart     string // the path of the chart for the next install or upgrade
	began     time.Time
	load      *load
}

// newRelease makes the namespace. claims is the most claims that the test has at a time.
func newRelease(t *testing.T, claims int64) *release {
	if os.Getenv("KUBECONFIG") == "" {
		t.Fatal("KUBECONFIG must name a cluster for tests")
	}
	t.Parallel()
	if err := volumes.Acquire(t.Context(), claims); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { volumes.Release(claims) })
	r := &release{t: t, namespace: "default", service: name, chart: chart, began: time.Now()}
	r.namespace = r.must(run(t.Context(), `{"apiVersion": "v1", "kind": "Namespace", "metadata": {"generateName": "keelson-test-",
		"labels": {"pod-security.kubernetes.io/enforce": "restricted"}}}`, "kubectl", "create", "-f-", "-ojsonpath={.metadata.name}"))
	t.Cleanup(r.remove)
	r.startProxy()
	r.until("the namespace's account", func() error { return r.request("serviceaccounts/default", nil, nil) })
	return r
}

func (r *release) remove() {
	kubectl := func(args ...string) string {
		out, err := run(context.Background(), "", append([]string{"kubectl", "-n", r.namespace}, args...)...)
		if err != nil {
			return err.Error()
		}
		return out
	}
	if r.t.Failed() {
		long := regexp.MustCompile(`(?m)^(.{700}).+`)
		r.t.Log(kubectl("get", "pods,pvc", "-owide"))
		for pod := range strings.FieldsSeq(kubectl("get", "pods", "-oname")) {
			r.t.Logf("the log of %s ends:\n%s", pod, long.ReplaceAllString(kubectl("logs", pod, "--tail=30"), "$1…"))
		}
	}
	// A namespace takes a minute to go. The next test waits only for the volumes.
	for _, what := range [][]string{{"statefulset,job,pod,pvc", "--all"}, {"namespace", r.namespace, "--wait=false"}} {
		if _, err := run(context.Background(), "", append([]string{"kubectl", "-n", r.namespace, "delete"}, what...)...); err != nil {
			r.t.Error(err)
		}
	}
}

// startProxy starts kubectl proxy. A request through it costs far less than a run of kubectl.
func (r *release) startProxy() {
	proxy := child.Run(r.t, exec.Command("kubectl", "proxy", "--port=0"))
	ctx, cancel := context.WithTimeout(r.t.Context(), patience)
	defer cancel()
	serving := regexp.MustCompile(`Starting to serve on (\S+)\n`)
	r.must("", proxy.Await(ctx, "kubectl proxy", func(context.Context) error {
		found := serving.FindStringSubmatch(proxy.Output())
		if found == nil {
			return errors.New("it has printed no address")
		}
		r.api = "http://" + found[1]
		return nil
	}))
}

// request gets a path in the namespace, or posts to it if there is a body. It decodes the answer into to, unless that is nil.
func (r *release) request(path string, body, to any) error {
	ctx, cancel := context.WithTimeout(r.t.Context(), 10*time.Second)
	defer cancel()
	method, text := http.MethodGet, []byte(nil)
	if body != nil {
		method = http.MethodPost
		text, _ = json.Marshal(body) // the tests send only maps of strings and bytes
	}
	req, err := http.NewRequestWithContext(ctx, method, r.api+"/api/v1/namespaces/"+r.namespace+"/"+path, bytes.NewReader(text))
	if err != nil {
		return err
	}
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	switch text, err = io.ReadAll(resp.Body); {
	case err != nil:
		return err
	case resp.StatusCode != http.StatusOK:
		return fmt.Errorf("%s: %s: %s", path, resp.Status, text)
	}
	switch to := to.(type) {
	case nil:
		return nil
	case *string:
		*to = string(text)
		return nil
	default:
		return json.Unmarshal(text, to)
	}
}

func (r *release) must(out string, err error) string {
	r.t.Helper()
	if err != nil {
		r.t.Fatal(err)
	}
	return out
}

// refused checks that a command has failed with a message.
func (r *release) refused(message string, err error) {
	r.t.Helper()
	if err == nil || !regexp.MustCompile(message).MatchString(err.Error()) {
		r.t.Fatalf("got the error %v, want one that matches %q", err, message)
	}
}

// until polls until try returns nil. It waits longer than await.Success, because pods start slowly.
func (r *release) until(what string, try func() error) {
	r.t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	r.must("", await.Poll(ctx, what, func(context.Context) error {
		err := try()
		if err != nil {
			wait.Sleep(ctx, 500*time.Millisecond) // each try runs kubectl, and the cluster is easily starved
		}
		return err
	}))
}

func (r *release) kubectl(args ...string) string {
	r.t.Helper()
	return r.must(run(r.t.Context(), "", append([]string{"kubectl", "-n", r.namespace}, args...)...))
}

func (r *release) exec(pod string, args ...string) (string, error) {
	return run(r.t.Context(), "", append([]string{"kubectl", "-n", r.namespace, "exec", pod, "--"}, args...)...)
}

// tryHelm runs a command of helm on the release. An install or upgrade has only the values in args.
// The exception is allowOpenAccess for the present chart, because the tests write through kubectl proxy, which has no certificate.
func (r *release) tryHelm(command string, args ...string) error {
	all := []string{"helm", "-n", r.namespace, command, name}
	switch command {
	case "install":
		all = append(all, r.chart)
	case "upgrade":
		all = append(all, r.chart, "--reset-values")
	}
	if r.chart == chart && (command == "install" || command == "upgrade") {
		all = append(all, "--set=allowOpenAccess=true")
	}
	_, err := run(r.t.Context(), "", append(all, args...)...)
	return err
}

func (r *release) helm(command string, args ...string) {
	r.t.Helper()
	r.must("", r.tryHelm(command, args...))
}

// uninstall returns once the servers are gone. Helm's own --wait can fail at once, while the StatefulSet is still terminating.
func (r *release) uninstall() {
	r.t.Helper()
	r.helm("uninstall", "--cascade=foreground")
	r.until("the end of the release", func() error {
		left, err := run(r.t.Context(), "", "kubectl", "-n", r.namespace, "get", "statefulsets,services", "-o=name", "-l=app.kubernetes.io/instance="+name)
		if err == nil && strings.Contains(left, "/") {
			return fmt.Errorf("these are left: %s", left)
		}
		return err
	})
}

func (r *release) member(n int) string { return fmt.Sprintf("%s-%d", r.service, n) }

type pod struct {
	Metadata struct{ Name, UID, DeletionTimestamp string }
	Status   struct {
		ContainerStatuses []struct {
			Ready        bool
			RestartCount int
		}
	}
}

func (p pod) ready() bool {
	return p.Metadata.DeletionTimestamp == "" && len(p.Status.ContainerStatuses) == 1 && p.Status.ContainerStatuses[0].Ready
}

// servers returns the servers' pods. No server may ever have crashed.
func (r *release) servers() []pod {
	r.t.Helper()
	var list struct{ Items []pod }
	r.until("the pods", func() error { return r.request("pods?labelSelector=app.kubernetes.io/component=server", nil, &list) })
	for _, p := range list.Items {
		if s := p.Status.ContainerStatuses; len(s) > 0 && s[0].RestartCount > 0 {
			r.t.Fatalf("%s has crashed:\n%s", p.Metadata.Name, r.kubectl("logs", "--previous", "--tail=40", p.Metadata.Name))
		}
	}
	return list.Items
}

// awaitReady waits until there are so many pods, and all are ready. It returns their names.
func (r *release) awaitReady(size int) (names []string) {
	r.t.Helper()
	r.until(fmt.Sprintf("%d ready pods", size), func() error {
		names = nil
		for _, p := range r.servers() {
			if names = append(names, p.Metadata.Name); !p.ready() {
				return fmt.Errorf("%s is not ready", p.Metadata.Name)
			}
		}
		if len(names) != size {
			return fmt.Errorf("the pods are %q", names)
		}
		return nil
	})
	return names
}

// awaitLog waits until a pod logs something that matches. It returns the last match with its groups.
func (r *release) awaitLog(name, pattern string) []string {
	r.t.Helper()
	var all [][]string
	r.until(fmt.Sprintf("%s to log %q", name, pattern), func() error {
		var log string
		err := r.request("pods/"+name+"/log", nil, &log)
		if all = regexp.MustCompile(pattern).FindAllStringSubmatch(log, -1); len(all) == 0 {
			return cmp.Or(err, errors.New("its log lacks that"))
		}
		return nil
	})
	return all[len(all)-1]
}

// awaitAdvice is like awaitLog, and also waits until the pod is not ready.
func (r *release) awaitAdvice(name, pattern string) []string {
	r.t.Helper()
	match := r.awaitLog(name, pattern)
	r.until(name+" to leave the Service", func() error {
		if slices.ContainsFunc(r.servers(), func(p pod) bool { return p.Metadata.Name == name && p.ready() }) {
			return errors.New("it is ready")
		}
		return nil
	})
	r.logf("%s waits, and logs %q", name, match[0])
	return match
}

// deletePods deletes pods with the given flags of kubectl, and waits until they are gone.
func (r *release) deletePods(names []string, flags ...string) {
	r.t.Helper()
	old := r.servers()
	r.kubectl(slices.Concat([]string{"delete", "pod", "--wait=false"}, flags, names)...)
	r.until("the pods to go", func() error {
		for _, p := range r.servers() {
			if slices.Contains(names, p.Metadata.Name) && slices.ContainsFunc(old, func(o pod) bool { return o.Metadata.UID == p.Metadata.UID }) {
				return fmt.Errorf("%s is still there", p.Metadata.Name)
			}
		}
		return nil
	})
}

// deleteClaims deletes the claims of members. Each volume goes when its pod does.
func (r *release) deleteClaims(members ...string) {
	r.t.Helper()
	args := []string{"delete", "pvc", "--wait=false"}
	for _, member := range members {
		args = append(args, "store-"+member)
	}
	r.kubectl(args...)
}

// settled waits until a rollout is over. Then the pods must be the voters of one cluster, take writes, and have all acknowledged ones.
func (r *release) settled(step string, size int) {
	r.t.Helper()
	r.kubectl("rollout", "status", "statefulset,deployment", "--selector=app.kubernetes.io/name=keelson", "--timeout="+patience.String())
	pods := r.awaitReady(size)
	keys := r.load.progress(r)
	var cluster string
	for _, pod := range pods {
		r.until("the members that "+pod+" knows", func() error {
			id, voters, err := r.members(pod)
			if err != nil || !slices.Equal(voters, pods) {
				return fmt.Errorf("the voters are %q, and the pods %q; error %v", voters, pods, err)
			}
			if cluster = cmp.Or(cluster, id); id != cluster {
				r.t.Fatalf("%s: %s is in the cluster %s, and %s in %s", step, pod, id, pods[0], cluster)
			}
			return nil
		})
		if lost := r.missing(pod, keys); len(lost) > 0 {
			r.t.Fatalf("%s: %s lacks %d acknowledged writes, such as %s", step, pod, len(lost), lost[0])
		}
	}
	r.logf("%s: %d servers have all %d acknowledged writes. %d requests have failed so far", step, size, len(keys), r.load.failed.Load())
}

// members returns the ID of a pod's cluster, and the sorted names of its voters.
func (r *release) members(pod string) (cluster string, voters []string, err error) {
	out, err := r.exec(pod, "keelson", "member", "list", "--json", "--user=root", "--password="+password)
	if err != nil {
		return "", nil, err
	}
	var list struct {
		Cluster string `json:"cluster_id"`
		Members []struct{ Name, Role string }
	}
	if err := json.Unmarshal([]byte(out), &list); err != nil || list.Cluster == "" {
		r.t.Fatalf("the list of members is %s; error %v", out, err)
	}
	for _, m := range list.Members {
		if m.Role != "learner" {
			voters = append(voters, m.Name)
		}
	}
	slices.Sort(voters)
	return list.Cluster, voters, nil
}

// missing returns those of the keys that a pod lacks.
func (r *release) missing(pod string, keys []string) []string {
	r.t.Helper()
	has := map[string]bool{}
	r.until("the keys of "+pod, func() error {
		out, err := r.exec(pod, "keelson", "get", prefix, "--prefix", "--keys-only", "--user=root", "--password="+password)
		for key := range strings.FieldsSeq(out) {
			has[key] = true
		}
		return err
	})
	return slices.DeleteFunc(slices.Clone(keys), func(key string) bool { return has[key] })
}

func (r *release) logf(format string, args ...any) {
	r.t.Helper()
	r.t.Logf("%3.0f s: %s", time.Since(r.began).Seconds(), fmt.Sprintf(format, args...))
}

// expose makes a server on the loopback interface reachable for pods. It takes and returns a URL.
func (r *release) expose(local string) string {
	api, err := url.Parse(r.kubectl("config", "view", "--minify", "-ojsonpath={.clusters[0].cluster.server}"))
	r.must("", err)
	route, err := net.Dial("tcp", net.JoinHostPort(api.Hostname(), cmp.Or(api.Port(), "443")))
	r.must("", err)
	defer route.Close()
	l, err := net.ListenTCP("tcp", &net.TCPAddr{IP: route.LocalAddr().(*net.TCPAddr).IP})
	r.must("", err)
	u, err := url.Parse(local)
	r.must("", err)
	(&relay.Relay{Dial: relay.To(u.Host)}).Start(r.t, l)
	u.Host = l.Addr().String()
	return u.String()
}

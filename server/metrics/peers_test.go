//go:build peers

package metrics

import (
	"bufio"
	"io"
	"net/http"
	"net/http/httptest"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/prometheus/client_golang/prometheus/promhttp"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/launch"
)

// shape describes a metric without its values.
type shape struct {
	kind   string
	labels string   // sorted label names
	bounds []string // bucket bounds, in order
}

var sample = regexp.MustCompile(`^(\w+)(?:\{(.*)\})? \S+$`)

// shapes parses the output of /metrics.
func shapes(t *testing.T, text io.Reader, into map[string]*shape) {
	lines := bufio.NewScanner(text)
	for lines.Scan() {
		if name, ok := strings.CutPrefix(lines.Text(), "# TYPE "); ok {
			name, kind, _ := strings.Cut(name, " ")
			if into[name] == nil {
				into[name] = &shape{kind: kind}
			}
			continue
		}
		m := sample.FindStringSubmatch(lines.Text())
		if m == nil {
			continue
		}
		name := m[1]
		if into[name] == nil {
			name = strings.TrimSuffix(strings.TrimSuffix(strings.TrimSuffix(name, "_bucket"), "_sum"), "_count")
		}
		s := into[name]
		if s == nil {
			t.Fatalf("%s has no type", m[1])
		}
		var labels []string
		for _, l := range regexp.MustCompile(`(\w+)="((?:[^"\\]|\\.)*)"`).FindAllStringSubmatch(m[2], -1) {
			switch {
			case l[1] != "le":
				labels = append(labels, l[1])
			case !slices.Contains(s.bounds, l[2]):
				s.bounds = append(s.bounds, l[2])
			}
		}
		slices.Sort(labels)
		s.labels = strings.Join(labels, ",")
	}
	if err := lines.Err(); err != nil {
		t.Fatal(err)
	}
}

// rare returns the metrics that may be missing from etcd's output. They appear only after events that this test does not cause.
func rare() map[string]bool {
	names := map[string]bool{}
	for _, name := range []string{
		"etcd_debugging_server_alarms", "etcd_server_client_requests_total", "etcd_server_range_duration_seconds",
		"etcd_server_learner_promote_failures", "etcd_network_peer_received_failures_total",
	} {
		names[name] = true
	}
	for _, way := range []string{"send", "receive"} {
		for _, what := range []string{"success", "failures", "inflights_total", "total_duration_seconds"} {
			names["etcd_network_snapshot_"+way+"_"+what] = true
		}
	}
	return names
}

// TestMetricsMatchEtcd compares names, labels and buckets with a real etcd cluster that has lost one of three members.
func TestMetricsMatchEtcd(t *testing.T) {
	urls := startEtcds(t)
	has := map[string]*shape{}
	await.Until(t, "the member's death to show", func() bool {
		for _, url := range urls {
			resp, err := http.Get(url + "/metrics")
			if err != nil {
				t.Fatal(err)
			}
			shapes(t, resp.Body, has)
			resp.Body.Close()
		}
		return has["etcd_network_peer_round_trip_time_seconds"] != nil && has["etcd_network_peer_sent_failures_total"] != nil &&
			has["etcd_network_disconnected_peers_total"] != nil
	})
	f := newFixture(t)
	f.raiseAlarm()
	f.m.Started("unary", "/etcdserverpb.KV/Put", "3.7")
	f.m.Handled("unary", "/etcdserverpb.Cluster/MemberPromote", rpctypes.ErrGRPCMemberNotLearner, 0)
	page := httptest.NewRecorder()
	promhttp.HandlerFor(f.registry, promhttp.HandlerOpts{}).ServeHTTP(page, httptest.NewRequest(http.MethodGet, "/metrics", nil))
	here := map[string]*shape{}
	shapes(t, page.Body, here)

	rare := rare()
	for _, e := range etcdsMetrics(t) {
		s := has[e.name]
		delete(has, e.name)
		switch {
		case s == nil && rare[e.name]:
			continue
		case s == nil:
			t.Errorf("etcd has no %s", e.name)
			continue
		case s.kind != e.kind:
			t.Errorf("%s is a %q in etcd, and the table says %q", e.name, s.kind, e.kind)
		}
		if h := here[e.name]; h != nil && strings.HasPrefix(e.name, "etcd_") && (h.labels != s.labels || !slices.Equal(h.bounds, s.bounds)) {
			t.Errorf("%s has the labels %s and buckets %v here, and %s and %v in etcd", e.name, h.labels, h.bounds, s.labels, s.bounds)
		}
	}
	for name, s := range has {
		t.Errorf("%s %s is not in the table", name, s.kind)
	}
}

// startEtcds starts three etcd members, waits until all are connected, and kills one. It returns the client URLs of the other two.
func startEtcds(t *testing.T) []string {
	const members = 3
	etcds := launch.RunCluster(t, members, launch.Options{Binary: "etcd", Flags: []string{"--metrics=extensive"}})
	var clients []string
	for _, etcd := range etcds {
		clients = append(clients, etcd.URL())
	}
	var leader int
	await.Until(t, "the cluster to be whole", func() bool {
		leader = -1
		whole := 0
		for i, url := range clients {
			resp, err := http.Get(url + "/metrics")
			if err != nil {
				continue
			}
			text, _ := io.ReadAll(resp.Body)
			resp.Body.Close()
			if strings.Contains(string(text), "\netcd_server_is_leader 1\n") {
				leader = i
			}
			if strings.Count(string(text), "\netcd_network_active_peers{") == members-1 && strings.Contains(string(text), "\netcd_cluster_version{") {
				whole++
			}
		}
		return leader >= 0 && whole == members
	})
	// Kill a follower, so that the leader keeps sending to it.
	dies := members - 1
	if leader == dies {
		dies = 0
	}
	etcds[dies].Kill()
	return slices.Delete(clients, dies, dies+1)
}

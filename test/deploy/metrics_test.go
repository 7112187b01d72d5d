package deploy

import (
	"bufio"
	"encoding/json"
	"fmt"
	"maps"
	"net/http"
	"os"
	"regexp"
	"strings"
	"testing"

	"sigs.k8s.io/yaml"

	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/launch"
	"github.com/keelson-io/keelson/test/kit/nodetest"
)

func read(t *testing.T, name string) string {
	t.Helper()
	content, err := os.ReadFile("../../deploy/" + name)
	if err != nil {
		t.Fatal(err)
	}
	return string(content)
}

// names is a set of metric names or label names.
type names map[string]bool

var (
	quoted    = regexp.MustCompile(`"[^"]*"`)
	selector  = regexp.MustCompile(`\{([^}]*)\}`)
	labelName = regexp.MustCompile(`[a-zA-Z_]+`)
	window    = regexp.MustCompile(`\[[^\]]*\]( offset \w+)?`)
	grouping  = regexp.MustCompile(`\b(by|without|ignoring)\s*\(([^)]*)\)`)
	word      = regexp.MustCompile(`[a-zA-Z_][a-zA-Z0-9_]*(\s*\()?`)
	operators = map[string]bool{"and": true, "or": true, "unless": true, "bool": true}
)

// uses returns the metrics and labels in a PromQL expression.
func uses(expr string) (metrics, labels names) {
	metrics, labels = names{}, names{}
	rest := quoted.ReplaceAllString(expr, "")
	rest = window.ReplaceAllString(rest, "")
	for _, m := range selector.FindAllStringSubmatch(rest, -1) {
		for _, l := range labelName.FindAllString(m[1], -1) {
			labels[l] = true
		}
	}
	rest = selector.ReplaceAllString(rest, "")
	for _, m := range grouping.FindAllStringSubmatch(rest, -1) {
		for _, l := range labelName.FindAllString(m[2], -1) {
			labels[l] = true
		}
	}
	rest = grouping.ReplaceAllString(rest, "")
	for _, w := range word.FindAllString(rest, -1) {
		if !strings.HasSuffix(w, "(") && !operators[w] {
			metrics[w] = true
		}
	}
	return metrics, labels
}

func TestUses(t *testing.T) {
	metrics, labels := uses(`100 * sum by (a, le) (rate(m_total{b="x_y", c!~"z"}[5m] offset 1h)) / max without (d) (n) > 1 and (up == bool 0)`)
	if got := fmt.Sprint(metrics, labels); got != "map[m_total:true n:true up:true] map[a:true b:true c:true d:true le:true]" {
		t.Error(got)
	}
}

// expressions returns the PromQL expressions of the alerts and the dashboard, keyed by their location.
func expressions(t *testing.T) map[string]string {
	t.Helper()
	all := map[string]string{}
	var rules struct {
		Groups []struct {
			Rules []struct{ Alert, Expr string }
		}
	}
	if err := yaml.Unmarshal([]byte(read(t, "prometheus/rules.yaml")), &rules); err != nil {
		t.Fatal(err)
	}
	for _, g := range rules.Groups {
		for i, r := range g.Rules {
			all[fmt.Sprintf("alert %d, %s", i, r.Alert)] = r.Expr
		}
	}
	var dashboard struct {
		Panels []struct {
			Title   string
			Targets []struct{ RefID, Expr string }
		}
	}
	if err := json.Unmarshal([]byte(read(t, "grafana/keelson.json")), &dashboard); err != nil {
		t.Fatal(err)
	}
	for _, p := range dashboard.Panels {
		for _, target := range p.Targets {
			all["panel "+p.Title+", "+target.RefID] = target.Expr
		}
	}
	if len(all) < 40 {
		t.Fatalf("only %d expressions were found", len(all))
	}
	return all
}

// served reads the server's /metrics page, and returns the label names of each metric.
func served(t *testing.T, endpoint string) map[string]names {
	t.Helper()
	resp, err := http.Get("http://" + endpoint + "/metrics")
	if err != nil {
		t.Fatal(err)
	}
	defer resp.Body.Close()
	metrics := map[string]names{}
	lines := bufio.NewScanner(resp.Body)
	for lines.Scan() {
		line := lines.Text()
		if strings.HasPrefix(line, "#") {
			continue
		}
		series, _, _ := strings.Cut(line, " ")
		name, rest, _ := strings.Cut(series, "{")
		if metrics[name] == nil {
			metrics[name] = names{}
		}
		for _, l := range labelName.FindAllString(quoted.ReplaceAllString(rest, ""), -1) {
			metrics[name][l] = true
		}
	}
	if err := lines.Err(); err != nil {
		t.Fatal(err)
	}
	return metrics
}

// public returns the metrics and labels that are used by published alerts and dashboards for etcd. The list has two sources:
// etcd-mixin (also part of kube-prometheus), and dashboards that have the same panels as Grafana dashboard 3070.
func public() map[string][]string {
	rpc, handled := []string{"grpc_service", "grpc_method", "grpc_type"}, []string{"grpc_service", "grpc_method", "grpc_type", "grpc_code"}
	return map[string][]string{
		"etcd_server_has_leader": nil, "etcd_server_leader_changes_seen_total": nil, "etcd_server_quota_backend_bytes": nil,
		"etcd_server_proposals_failed_total": nil, "etcd_server_proposals_committed_total": nil, "etcd_server_proposals_applied_total": nil, "etcd_server_proposals_pending": nil,
		"etcd_mvcc_db_total_size_in_bytes": nil, "etcd_mvcc_db_total_size_in_use_in_bytes": nil,
		"etcd_disk_wal_fsync_duration_seconds_bucket": {"le"}, "etcd_disk_backend_commit_duration_seconds_bucket": {"le"}, "etcd_disk_wal_write_bytes_total": nil,
		"etcd_debugging_snap_save_total_duration_seconds_sum": nil, "etcd_debugging_snap_save_total_duration_seconds_bucket": {"le"},
		"etcd_network_client_grpc_received_bytes_total": nil, "etcd_network_client_grpc_sent_bytes_total": nil,
		"etcd_network_peer_received_bytes_total": {"From"}, "etcd_network_peer_sent_bytes_total": {"To"},
		"etcd_network_peer_sent_failures_total": {"To"}, "etcd_network_peer_round_trip_time_seconds_bucket": {"To", "le"},
		"grpc_server_started_total": rpc, "grpc_server_handled_total": handled, "grpc_server_handling_seconds_bucket": append(rpc, "le"),
		"process_resident_memory_bytes": nil, "process_open_fds": nil, "process_cpu_seconds_total": nil,
	}
}

// TestMetrics checks that a cluster member serves every metric and label that alerts and dashboards use.
// It covers the files in deploy/, and the published alerts and dashboards for etcd.
func TestMetrics(t *testing.T) {
	flags := []string{"--metrics=extensive", "--backup-continuous=50ms", "--backup-to=" + t.TempDir()}
	members := launch.RunCluster(t, 2, launch.Options{Flags: flags})
	metrics, labels := served(t, members[0].Endpoint), names{}
	await.Until(t, "the metrics that only the leader has, once it has a backup", func() bool {
		for _, m := range members {
			maps.Copy(metrics, served(t, m.Endpoint))
		}
		return metrics["keelson_backup_continuous_unsafe_seconds"] != nil && metrics["keelson_backup_continuous_oldest_timestamp_seconds"] != nil
	})
	maps.Copy(metrics, servedWithPeers(t))
	for _, of := range metrics {
		maps.Copy(labels, of)
	}
	for name, wanted := range public() {
		for _, l := range wanted {
			if !metrics[name][l] {
				t.Errorf("%s lacks the label %s, which published dashboards and alerts use", name, l)
			}
		}
		if metrics[name] == nil {
			t.Errorf("%s is missing, but published dashboards and alerts use it", name)
		}
	}
	for _, own := range []string{"job", "instance", "endpoint", "pod"} { // Prometheus adds these labels
		labels[own] = true
	}
	metrics["up"] = names{}
	for where, expr := range expressions(t) {
		usedMetrics, usedLabels := uses(expr)
		if len(usedMetrics) == 0 {
			t.Errorf("%s: no metric was found in %s", where, expr)
		}
		for name := range usedMetrics {
			if metrics[name] == nil {
				t.Errorf("%s: no server has %s", where, name)
			}
		}
		for name := range usedLabels {
			if !labels[name] {
				t.Errorf("%s: no metric has the label %s", where, name)
			}
		}
	}
}

// servedWithPeers returns the metrics of a server with --peers, once its cluster has a wanted size.
func servedWithPeers(t *testing.T) (metrics map[string]names) {
	opts := load(t, config.Input{Args: []string{
		"--name=a", "--peers=a=" + nodetest.FreeURL(t), "--data-dir=" + t.TempDir(), "--listen-client-urls=" + nodetest.FreeURL(t),
	}})
	address := nodetest.Begin(t, opts).Ready(t).Address()
	await.Until(t, "the wanted size", func() bool {
		metrics = served(t, address)
		return metrics["keelson_cluster_wanted_members"] != nil
	})
	return metrics
}

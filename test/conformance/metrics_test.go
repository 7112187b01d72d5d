package conformance

import (
	"bufio"
	"fmt"
	"maps"
	"net/http"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/test/kit/launch"
)

// family is a metric as /metrics shows it.
type family struct {
	kind           string
	labels, bounds map[string]bool // bounds are the buckets of a histogram
}

var label = regexp.MustCompile(`(\w+)="((?:[^"\\]|\\.)*)"`)

// metricsOf starts a cluster, sends several kinds of requests, and returns the merged metrics of all members.
func metricsOf(t *testing.T, path string, members int) map[string]*family {
	t.Helper()
	cluster := launch.RunCluster(t, members, launch.Options{Binary: path, Flags: []string{"--metrics=extensive"}})
	for _, m := range cluster {
		defer m.Kill()
	}
	useAll(t, cluster[0])
	families := map[string]*family{}
	for _, m := range cluster {
		readMetrics(t, m.Endpoint, families)
	}
	return families
}

// useAll sends several kinds of requests, so that the metrics with labels appear in /metrics.
func useAll(t *testing.T, s *launch.Server) {
	t.Helper()
	conn := s.Dial(t)
	defer conn.Close()
	kv, lease, key := pb.NewKVClient(conn), pb.NewLeaseClient(conn), []byte("k")
	for _, do := range []func() error{
		func() error { _, err := kv.Put(t.Context(), &pb.PutRequest{Key: key}); return err },
		func() error { _, err := kv.Range(t.Context(), &pb.RangeRequest{Key: key}); return err },
		func() error { _, err := kv.Txn(t.Context(), &pb.TxnRequest{}); return err },
		func() error { _, err := kv.DeleteRange(t.Context(), &pb.DeleteRangeRequest{Key: key}); return err },
		func() error { _, err := kv.Compact(t.Context(), &pb.CompactionRequest{Revision: 2}); return err },
		func() error {
			_, err := lease.LeaseGrant(t.Context(), &pb.LeaseGrantRequest{ID: 7, TTL: 60})
			return err
		},
		func() error { _, err := lease.LeaseRevoke(t.Context(), &pb.LeaseRevokeRequest{ID: 7}); return err },
	} {
		if err := do(); err != nil {
			t.Fatal(err)
		}
	}
}

// readMetrics adds a server's metrics to the map.
func readMetrics(t *testing.T, endpoint string, to map[string]*family) {
	t.Helper()
	resp, err := http.Get("http://" + endpoint + "/metrics")
	if err != nil {
		t.Fatal(err)
	}
	defer resp.Body.Close()
	var f *family
	lines := bufio.NewScanner(resp.Body)
	for lines.Scan() {
		if typed, ok := strings.CutPrefix(lines.Text(), "# TYPE "); ok {
			name, kind, _ := strings.Cut(typed, " ")
			if f = to[name]; f == nil {
				f = &family{kind, map[string]bool{}, map[string]bool{}}
				to[name] = f
			}
			continue
		}
		if strings.HasPrefix(lines.Text(), "#") {
			continue
		}
		for _, l := range label.FindAllStringSubmatch(lines.Text(), -1) {
			if l[1] == "le" {
				f.bounds[l[2]] = true
			} else {
				f.labels[l[1]] = true
			}
		}
	}
	if err := lines.Err(); err != nil {
		t.Fatal(err)
	}
}

// tableOfMetrics reads the file that lists etcd's metrics. For each metric name it returns two strings:
// the metric's type, and a note on how Keelson supports the metric.
func tableOfMetrics(t *testing.T) map[string][2]string {
	t.Helper()
	text, err := os.ReadFile("../../server/metrics/testdata/etcd.txt")
	if err != nil {
		t.Fatal(err)
	}
	table := map[string][2]string{}
	for line := range strings.Lines(string(text)) {
		if parts := strings.SplitN(strings.TrimSpace(line), " ", 3); len(parts) == 3 && parts[0] != "#" {
			table[parts[0]] = [2]string{parts[1], parts[2]}
		}
	}
	return table
}

// TestMetrics compares Keelson's metrics with etcd's, on one server and on a cluster. tableOfMetrics must list every etcd metric.
// Unless the table marks a metric as absent, Keelson must serve that metric with etcd's type, labels and buckets.
func TestMetrics(t *testing.T) {
	table := tableOfMetrics(t)
	for _, members := range []int{1, 3} {
		t.Run(fmt.Sprint(members), func(t *testing.T) {
			theirs, ours := metricsOf(t, launch.Binary(t, "etcd"), members), metricsOf(t, launch.Binary(t, "keelson"), members)
			for _, name := range slices.Sorted(maps.Keys(theirs)) {
				want, got, row := theirs[name], ours[name], table[name]
				switch {
				case row[0] != want.kind:
					t.Errorf("etcd has %s, a %s, and the table says %q: say there what this server does with it", name, want.kind, row[0])
				case strings.HasPrefix(row[1], "absent"):
				case got == nil:
					t.Errorf("%s is missing", name)
				case got.kind != want.kind || !maps.Equal(got.labels, want.labels) || !maps.Equal(got.bounds, want.bounds):
					t.Errorf("%s is %v, and in etcd %v", name, *got, *want)
				}
			}
		})
	}
}

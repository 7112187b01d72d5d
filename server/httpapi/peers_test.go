//go:build peers

package httpapi

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"github.com/keelson-io/keelson/test/await"
	"github.com/keelson-io/keelson/test/child"
	"github.com/keelson-io/keelson/test/ports"
)

// start starts a real etcd and returns its URLs. etcd stops when the test ends.
func start(t *testing.T) map[string]string {
	path, err := filepath.Abs("../../.build/bin/etcd")
	if err != nil {
		t.Fatal(err)
	}
	if _, err := os.Stat(path); err != nil {
		t.Fatalf("%v (make peers builds it)", err)
	}
	urls := map[string]string{}
	for _, name := range []string{"client", "metrics", "peer"} {
		urls[name] = "http://" + ports.Address(t)
	}
	etcd := child.Run(t, exec.Command(path, "--data-dir", t.TempDir(), "--name", "m1", "--enable-pprof",
		"--listen-client-urls", urls["client"], "--advertise-client-urls", urls["client"],
		"--listen-peer-urls", urls["peer"], "--initial-advertise-peer-urls", urls["peer"], "--initial-cluster", "m1="+urls["peer"],
		"--listen-metrics-urls", urls["metrics"]))
	ctx, cancel := context.WithTimeout(t.Context(), await.Limit)
	defer cancel()
	// Once etcd has logged all these messages, it serves requests and knows its cluster and storage versions.
	for _, text := range []string{`"ready to serve client requests"`, `"cluster version is updated"`, `"new-storage-version":"3.7.0"`} {
		if err := etcd.AwaitLog(ctx, text); err != nil {
			t.Fatal(err)
		}
	}
	return urls
}

// TestEtcdSaysSo checks the table of answers against a real etcd.
func TestEtcdSaysSo(t *testing.T) {
	urls := start(t)
	raised := 0
	for _, q := range questions() {
		for ; raised < len(q.alarms); raised++ {
			resp := send(t, urls["client"], question{method: "POST", path: "/v3/maintenance/alarm",
				body: fmt.Sprintf(`{"action":"ACTIVATE","memberID":"1","alarm":%q}`, q.alarms[raised])})
			if resp.StatusCode != 200 {
				t.Fatalf("raising the alarm: got status %s, want 200", resp.Status)
			}
		}
		q.expect(t, send(t, urls[q.url], q))
	}
}

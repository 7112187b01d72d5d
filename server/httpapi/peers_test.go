//go:build peers

package httpapi

import (
	"context"
	"fmt"
	"testing"

	"github.com/keelson-io/keelson/test/await"
	"github.com/keelson-io/keelson/test/launch"
	"github.com/keelson-io/keelson/test/ports"
)

// start starts a real etcd and returns its URLs. etcd stops when the test ends.
func start(t *testing.T) map[string]string {
	metrics := "http://" + ports.Address(t)
	etcd := launch.Run(t, launch.Options{Binary: "etcd", Name: "m1", Flags: []string{"--enable-pprof", "--listen-metrics-urls=" + metrics}})
	ctx, cancel := context.WithTimeout(t.Context(), await.Limit)
	defer cancel()
	// Once etcd has logged these messages, it knows its cluster and storage versions.
	for _, text := range []string{`"cluster version is updated"`, `"new-storage-version":"3.7.0"`} {
		if err := etcd.AwaitLog(ctx, text); err != nil {
			t.Fatal(err)
		}
	}
	return map[string]string{"client": etcd.URL(), "metrics": metrics, "peer": etcd.PeerURL}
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

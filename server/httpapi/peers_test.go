//go:build peers

package httpapi

import (
	"encoding/json"
	"fmt"
	"testing"

	"go.etcd.io/etcd/api/v3/version"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/launch"
	"github.com/keelson-io/keelson/test/kit/ports"
)

// start starts a real etcd and returns its URLs. etcd stops when the test ends.
func start(t *testing.T) map[string]string {
	metrics := "http://" + ports.Address(t)
	etcd := launch.Run(t, launch.Options{Binary: "etcd", Name: "m1", Flags: []string{"--enable-pprof", "--listen-metrics-urls=" + metrics}})
	// etcd sets its cluster version some time after its start, and then its storage version. It logs each before a request can see it.
	await.Until(t, "etcd's storage version", func() bool {
		resp := send(t, etcd.URL(), question{method: "GET", path: "/version"})
		var versions version.Versions
		assert.OK(t, json.NewDecoder(resp.Body).Decode(&versions))
		return versions.Storage == versions.Cluster && versions.Cluster == version.Cluster(versions.Server)+".0"
	})
	return map[string]string{"client": etcd.URL(), "metrics": metrics}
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

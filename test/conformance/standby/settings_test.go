package standby

import (
	"context"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/launch"
)

// testSettings follows the refusal's advice. etcd has some settings in its environment, where the standby cannot read them.
func testSettings(t *testing.T, e etcd) {
	source := connect(t, launch.Run(t, launch.Options{
		Binary: e.binary(t, "etcd"),
		Flags:  []string{"--auto-compaction-retention=8", "--grpc-keepalive-min-time", "1s"},
		Env: []string{
			"ETCD_MAX_TXN_OPS=1000", "ETCD_MAX_REQUEST_BYTES=10485760", "ETCD_QUOTA_BACKEND_BYTES=4294967296",
			e.progressVariable() + "=100ms",
		},
	}))
	standby := startStandby(t, source)
	var flags []string
	await.Success(t, "a refusal that names the measured interval", func(context.Context) error {
		out, err := standby.tryCutover("--dry-run")
		if flags = regexp.MustCompile(`--[a-z-]+=[^ ,]+`).FindAllString(out, -1); err == nil || !strings.Contains(out, "--watch-progress-notify-interval=") {
			return errors.New(out)
		}
		return nil
	})
	for _, want := range []string{
		"--max-txn-ops=1000", "--max-request-bytes=10485760", "--quota-backend-bytes=4294967296", "--grpc-keepalive-min-time=1s", "--auto-compaction-retention=8h0m0s",
	} {
		if !slices.Contains(flags, want) {
			t.Errorf("the refusal has the flags %q, but not %s", flags, want)
		}
	}
	if revision := source.revision(); revision != 1 {
		t.Errorf("the probes have brought the source to revision %d", revision)
	}

	assert.OK(t, standby.Stop())
	standby.Flags = append(slices.Concat(standby.Flags, flags), "--watch-progress-notify-interval=100ms") // a busy machine measures a longer one
	standby.start()
	standby.awaitCutover()
	var puts []clientv3.Op
	for i := range 300 {
		puts = append(puts, clientv3.OpPut(fmt.Sprint(i), strings.Repeat("v", 6400)))
	}
	assert.OK(t, errorOf(standby.client.Txn(limited(t)).Then(puts...).Commit()))
}

func (e etcd) progressVariable() string {
	if e == "etcd35" {
		return "ETCD_EXPERIMENTAL_WATCH_PROGRESS_NOTIFY_INTERVAL"
	}
	return "ETCD_WATCH_PROGRESS_NOTIFY_INTERVAL"
}

// testLargeBacklog lets the standby miss more changes than it takes from etcd in one response.
func testLargeBacklog(t *testing.T, e etcd) {
	source := e.start(t)
	standby := startStandby(t, source)
	assert.OK(t, standby.Stop())
	value := strings.Repeat("v", 300<<10)
	for range 20 { // three changes in each revision, so fragments split revisions
		assert.OK(t, errorOf(source.client.Txn(limited(t)).Then(clientv3.OpPut("a", value), clientv3.OpPut("b", value), clientv3.OpPut("c", value)).Commit()))
	}
	standby.start()
	standby.awaitEqualHash(source)
	source.put("small", "")
	standby.awaitEqualHash(source)
}

package cli

import (
	"fmt"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

const reclaimQuota = "--quota-backend-bytes=3MB"

// fillToQuota writes to so many keys in turn, until the store refuses.
func fillToQuota(t *testing.T, address string, keys int) {
	t.Helper()
	kv := pb.NewKVClient(nt.PlainConn(t, address))
	for i := range 1000 {
		_, err := kv.Put(nt.Patient(t), &pb.PutRequest{Key: fmt.Appendf(nil, "/app/cache/%d", i%keys), Value: make([]byte, 100_000)})
		if err != nil && strings.Contains(err.Error(), "database space exceeded") {
			return
		}
	}
	t.Fatal("the store does not fill up")
}

func TestReclaimOldVersions(t *testing.T) {
	address := nt.ServeNode(t, reclaimQuota, "--listen-peer-urls="+nt.FreeURL(t))
	environ := endpointEnviron(address)
	for _, endpoint := range []string{address, withoutService(t, address, "keelson.v1.Usage"), withoutService(t, address, "keelson.v1.History")} {
		fillToQuota(t, address, 1)
		wantOutput(t, environ, "reclaim --dry-run", 0, "Would disarm", "would compact the last")
		wantOutput(t, environ, "status", 1, "no_space", `"/app/cache/0"`, "keelson reclaim")
		wantOutput(t, endpointEnviron(endpoint), "reclaim", 0, "Disarmed", "must list again")
		mustRun(t, environ, "put a 1", "put a 2")
		wantOutput(t, environ, "reclaim -w json", 0, `"done":true,"dry_run":false,"databases"`) // no compaction
	}
}

func TestReclaimLiveKeys(t *testing.T) {
	address := nt.ServeNode(t, reclaimQuota, "--history-retention=1h", "--listen-peer-urls="+nt.FreeURL(t))
	environ := endpointEnviron(address)
	fillToQuota(t, address, 1000)
	wantOutput(t, environ, "status", 1, "no_space", `"/app/cache/"`, "quota-backend-bytes")
	for _, args := range []string{"reclaim --dry-run", "reclaim"} {
		wantOutput(t, environ, args, 1, "writes still fail", "/app/cache/ has")
	}
	wantOutput(t, environ, "reclaim -w json", 1, `"prefix":"/app/cache/"`, `"command":"keelson size"`, `"action":"set","target":"quota-backend-bytes"`)
	mustRun(t, environ, "del --prefix /app/cache/")
	wantOutput(t, environ, "reclaim", 0, "Disarmed", "--history-retention keeps")
	mustRun(t, environ, "put a 1")
}

func TestReclaimIsSuggested(t *testing.T) {
	for _, args := range []string{"defrag --cluster", "compact 5", "compaction", "alarm disarm"} {
		wantOutput(t, nil, args, 2, "'keelson reclaim'")
	}
}

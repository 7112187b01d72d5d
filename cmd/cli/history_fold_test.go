package cli

import (
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// TestHistoryOfDeletions checks large deletions and the ends of leases, on a server, a backup and a snapshot.
func TestHistoryOfDeletions(t *testing.T) {
	dataDir, dir, snapshot := t.TempDir(), t.TempDir(), filepath.Join(t.TempDir(), "snapshot.db")
	endpoint, stop := serveDir(t, dataDir)
	environ := []string{"ETCDCTL_ENDPOINTS=" + endpoint}
	conn, _, err := client(t, environ).Connect(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	check := func(_ any, err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	kv, leases := pb.NewKVClient(conn), pb.NewLeaseClient(conn)
	txn := new(pb.TxnRequest)
	for i := range 100 { // the long keys make the deletion take several entries
		key := fmt.Sprintf("/registry/pods/%c/%d%s", 'a'+i%2, i, strings.Repeat("k", 2000))
		txn.Success = append(txn.Success, &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: []byte(key)}}})
	}
	check(kv.Txn(t.Context(), txn))
	mustRun(t, environ, "put /x 1", "del /registry/ --prefix")
	check(leases.LeaseGrant(t.Context(), &pb.LeaseGrantRequest{ID: 0x1a, TTL: 3600}))
	check(kv.Put(t.Context(), &pb.PutRequest{Key: []byte("/y"), Lease: 0x1a}))
	check(leases.LeaseRevoke(t.Context(), &pb.LeaseRevokeRequest{ID: 0x1a}))
	mustRun(t, environ, "snapshot save "+snapshot)

	const hint = "  (to list them, add --expand --since 3 --until 4"
	verify := func(source, revoked, inJSON string) {
		t.Helper()
		history := func(args string) []string {
			t.Helper()
			got := run(t, environ, strings.Fields("history "+args+" "+source)...)
			if got.code != 0 {
				t.Fatalf("%s %s: %+v", args, source, got)
			}
			return lines(anyTime.ReplaceAllString(got.stdout, "T"))
		}
		for args, want := range map[string][]string{
			"/ --limit 4": {"3  T  created  /x", "4  T  deleted  100 keys under /registry/pods/" + hint + " --limit 0)",
				"5  T  created  /y  lease 1a", "6  T  deleted  /y" + revoked},
			"/ --since 3 --limit 1 --exclude /registry/pods/a/": {"4  T  deleted  50 keys under /registry/pods/b/" + hint + " --limit 0)"},
			"--namespace a --since 2 --newest-first":            {"4  T  deleted  50 keys under /registry/pods/a/" + hint + ")"},
		} {
			if got := history(args); !slices.Equal(got, want) {
				t.Errorf("%s %s: got %q, want %q", args, source, got, want)
			}
		}
		for args, want := range map[string]int{
			"/ --limit 4 --expand --since 3 --until 4 --limit 0": 100, "/ --expand --limit 20": 20, "/ --json --since 3": 102, "/ --json --limit 20": 20,
		} {
			if got := history(args); len(got) != want {
				t.Errorf("%s %s: got %d lines, want %d", args, source, len(got), want)
			}
		}
		if got := history("/y --json")[1]; !strings.HasSuffix(got, `"op":"deleted","key":"/y"`+inJSON+"}") {
			t.Errorf("%s: got %s, want it to end with %s", source, got, inJSON)
		}
	}
	const revoked, inJSON = "  lease 1a revoked", `,"ended_lease":26,"lease_end":"revoked"`
	verify("", revoked, inJSON)
	stop()
	handmadeBackup{dir: dir, bases: []int64{1, 4}}.write(t, dataDir)
	verify("--from="+dir, revoked, inJSON)
	verify("--from="+snapshot, "", "")
}

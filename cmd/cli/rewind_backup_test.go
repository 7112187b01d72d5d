package cli

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"filippo.io/age"
	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/internal/etcdclient"
	"github.com/keelson-io/keelson/test/kit/await"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

// wantOutput runs a command, and checks its exit code and parts of its output.
func wantOutput(t *testing.T, environ []string, args string, code int, parts ...string) {
	t.Helper()
	got := run(t, environ, strings.Fields(args)...)
	for _, part := range parts {
		if got.code != code || !strings.Contains(got.stdout+got.stderr, part) {
			t.Errorf("%s: got %+v, want exit code %d and %q", args, got, code, part)
		}
	}
}

func connectTo(t *testing.T, environ []string) *etcdclient.Conn {
	t.Helper()
	conn, _, err := client(t, environ).Connect(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	return conn
}

// TestRewindFromBackup rewinds a cluster that was restored with much higher revisions, from an encrypted backup.
func TestRewindFromBackup(t *testing.T) {
	dataDir, dir, files := t.TempDir(), t.TempDir(), t.TempDir()
	endpoint, stop := serveDir(t, dataDir)
	environ := []string{"ETCDCTL_ENDPOINTS=" + endpoint}
	mustRun(t, environ, "put /old 1", "put /older 1")
	fillHistory(t, environ) // revisions 4 to 15
	mustRun(t, environ, "snapshot save "+files+"/last.db")
	stop()
	key, err := age.GenerateHybridIdentity()
	if err != nil {
		t.Fatal(err)
	}
	handmadeBackup{dir: dir, bases: []int64{1, 7}, recipients: []age.Recipient{key.Recipient()}}.write(t, dataDir)
	mustRun(t, nil, "snapshot restore "+files+"/last.db --bump-revision 1000000 --mark-compacted --data-dir "+files+"/data")
	endpoint, stop = serveDir(t, files+"/data")
	defer stop()
	environ = []string{"ETCDCTL_ENDPOINTS=" + endpoint}
	mustRun(t, environ, "put /registry/secrets/shop/new 1")

	await.Until(t, "the compacted history is scrubbed", func() bool { return run(t, environ, "rewind", "-n", "shop", "--to", "11").code != 0 })
	wantOutput(t, environ, "rewind -n shop --to 11", 1, "add --from")
	rewind := "rewind -n shop --from " + dir
	wantOutput(t, environ, rewind+" --to 11", 1, "--backup-identity-file")
	rewind += " --backup-identity-file " + tempFile(t, []byte(key.String()))
	wantOutput(t, environ, rewind+" --to 12", 0, "Revision 12 deleted /registry/pods/shop/a. To bring that back too, use --to 11.")
	wantOutput(t, environ, rewind+" --to 2020-01-02 --apply", 1, "nothing was changed. To go back to its last moment, use --to 15")
	wantOutput(t, environ, rewind+" --to latest", 0, "--to 15 --apply does it")
	wantOutput(t, environ, rewind+" --to latest --apply", 2, "the latest moment moves")
	wantOutput(t, environ, "rewind -n shop --to latest", 2, "needs --from")
	want := output{0, `/registry/ as of revision 11, of 2020-01-01T00:11:00.000Z, in the backup; the current revision is 1000016
created again  /registry/namespaces/shop  (1 byte of revision 4, time unknown)
changed back   /registry/pods/shop/a  (1 byte of revision 11, 2020-01-01T00:11:00.000Z)
created again  /registry/pods/shop/b  (1 byte of revision 10, 2020-01-01T00:10:00.000Z)
deleted        /registry/secrets/shop/new
2 created again, 1 changed back, 1 deleted, 0 left alone, 0 as they were; this takes 4 transactions. Nothing has been changed yet: --to 11 --apply does it.
`, ""}
	if got := run(t, environ, strings.Fields(rewind+" --to 11")...); got != want {
		t.Errorf("got %+v, want %+v", got, want)
	}
	wantKeys(t, environ, "/registry/", "/registry/pods/shop/a 4 /registry/secrets/shop/new 1")

	// A conflict stops the rewind after the other pod, which is written at the same time. The rewind is then repeated.
	got := runBetween(t, environ, rewind+" --to 11 --apply --exclude /registry/secrets/", func() { mustRun(t, environ, "put /registry/pods/shop/a 5") })
	if got.code != 1 || !strings.Contains(got.stdout, "conflict       /registry/pods/shop/a") || !strings.Contains(got.stderr, "stopped after 2 of 3 keys") {
		t.Errorf("got %+v, want a conflict", got)
	}
	mustRun(t, environ, "del /registry/pods/shop/b")
	wantOutput(t, environ, rewind+" --to 2020-01-01T00:11:30Z --only-deleted --apply", 0, "done for 1 key in")
	wantKeys(t, environ, "/registry/", "/registry/namespaces/shop 1 /registry/pods/shop/a 5 /registry/pods/shop/b 2 /registry/secrets/shop/new 1")
	wantOutput(t, environ, rewind+" --to 11 --apply", 0, "0 created again, 1 changed back, 1 deleted, 0 left alone, 2 as they were; done for 2 keys")
	wantKeys(t, environ, "/", "/else 2 /old 1 /older 1 /registry/namespaces/shop 1 /registry/pods/shop/a 3 /registry/pods/shop/b 2")
	wantOutput(t, environ, rewind+" --to 11", 0, "3 as they were; there is nothing to do")

	handmadeBackup{dir: dir, timeline: 2, bases: []int64{14}}.write(t, dataDir)
	wantOutput(t, environ, rewind+" --to 8", 0, "--timeline "+archive.TimelineID{Number: 1, Tag: 1}.String()+" --to 8 --apply does it")
}

// TestRewindFromBadBackup checks that a bad value stops a rewind before its first write.
func TestRewindFromBadBackup(t *testing.T) {
	dataDir, dir := t.TempDir(), t.TempDir()
	endpoint, stop := serveDir(t, dataDir)
	mustRun(t, []string{"ETCDCTL_ENDPOINTS=" + endpoint}, "put /a/1 1", "put /a/2 2", "del /a/ --prefix")
	stop()
	handmadeBackup{dir: dir, bases: []int64{1}}.write(t, dataDir)
	c, err := archive.List(t.Context(), destination.NewReadDir(dir))
	if err != nil {
		t.Fatal(err)
	}
	for _, o := range c.Stores[0].Timelines[0].Logs {
		if path := filepath.Join(dir, o.Name()); o.FromRev == 2 && o.ToRev == 3 {
			data := contents(t, path)
			data[len(data)-1] ^= 1 // the values come last
			err = os.WriteFile(path, data, 0o600)
		}
	}
	if err != nil {
		t.Fatal(err)
	}
	endpoint, stop = serveDir(t, dataDir)
	defer stop()
	environ := []string{"ETCDCTL_ENDPOINTS=" + endpoint}
	wantOutput(t, environ, "rewind /a/ --to 3 --apply --max-txn-ops 1 --from "+dir, 1, "is bad")
	wantKeys(t, environ, "/a/", "")
}

func TestRewindFromAnotherStore(t *testing.T) {
	snapshot := filepath.Join(t.TempDir(), "snapshot.db")
	mustRun(t, []string{"ETCDCTL_ENDPOINTS=" + serveKeys(t)}, "put /x 1", "put /y 1", "put /a 1", "snapshot save "+snapshot)
	rewind := "rewind /a --from " + snapshot
	for why, commands := range map[string][]string{
		"it lacks 3 of 3 sampled keys": {"put /y 1", "put /x 1", "put /z 1"},
		"it has other values":          {"put /x 2", "put /y 2"},
		"is only at revision 1":        nil,
	} {
		environ := []string{"ETCDCTL_ENDPOINTS=" + serveKeys(t)}
		mustRun(t, environ, commands...)
		wantOutput(t, environ, rewind, 0, why, "--apply needs --other-store")
		wantOutput(t, environ, rewind+" --apply", 1, why, "add --other-store")
		wantKeys(t, environ, "/a", "")
		mustRun(t, environ, rewind+" --apply --other-store")
		wantKeys(t, environ, "/a", "/a 1")
	}
}

// TestRewindFromSnapshotAsUser checks leases and permissions, with more keys than the server takes in one transaction.
func TestRewindFromSnapshotAsUser(t *testing.T) {
	environ := []string{"ETCDCTL_ENDPOINTS=" + serveKeys(t)}
	conn, ctx, snapshot := connectTo(t, environ), t.Context(), filepath.Join(t.TempDir(), "snapshot.db")
	check := func(_ any, err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	kv, leases, auth := pb.NewKVClient(conn), pb.NewLeaseClient(conn), pb.NewAuthClient(conn)
	for part := range 2 {
		txn := new(pb.TxnRequest)
		for i := range 100 {
			put := &pb.PutRequest{Key: fmt.Appendf(nil, "/a/same/%d/%d", part, i)}
			txn.Success = append(txn.Success, &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: put}})
		}
		check(kv.Txn(ctx, txn))
	}
	for id := int64(1); id <= 3; id++ {
		check(leases.LeaseGrant(ctx, &pb.LeaseGrantRequest{ID: id, TTL: 3600}))
		check(kv.Put(ctx, &pb.PutRequest{Key: fmt.Appendf(nil, "/a/lease/%d", id), Value: []byte("v"), Lease: id}))
	}
	mustRun(t, environ, "snapshot save "+snapshot, "put /a/lease/1 v")
	check(leases.LeaseRevoke(ctx, &pb.LeaseRevokeRequest{ID: 2}))
	check(leases.LeaseRevoke(ctx, &pb.LeaseRevokeRequest{ID: 3}))
	check(leases.LeaseGrant(ctx, &pb.LeaseGrantRequest{ID: 3, TTL: 7200}))
	for _, name := range []string{"root", "ann"} {
		check(auth.RoleAdd(ctx, &pb.AuthRoleAddRequest{Name: name}))
		check(auth.UserAdd(ctx, &pb.AuthUserAddRequest{Name: name, Password: "pw"}))
		check(auth.UserGrantRole(ctx, &pb.AuthUserGrantRoleRequest{User: name, Role: name}))
	}
	check(auth.RoleGrantPermission(ctx, &pb.AuthRoleGrantPermissionRequest{Name: "ann", Perm: &authpb.Permission{PermType: authpb.Permission_READWRITE, Key: []byte("/a/"), RangeEnd: []byte("/a0")}}))
	check(auth.AuthEnable(ctx, &pb.AuthEnableRequest{}))
	flags := " --max-txn-ops 1000 --apply --user ann:pw --from " + snapshot
	wantOutput(t, environ, "rewind /"+flags, 1, "must be allowed to read all keys under the prefix")
	wantOutput(t, environ, "rewind /a/"+flags, 0, "its lease 2 no longer exists", "its lease 3 no longer exists", "0 created again, 1 changed back, 0 deleted, 2 left alone, 0 as they were; done for 1 key")
	wantOutput(t, environ, "history /a/lease/1 --limit 1 --user ann:pw", 0, "lease 1  by ann")
}

// TestRewindReplacesDamagedValue checks that a value that the cluster cannot read counts as changed.
func TestRewindReplacesDamagedValue(t *testing.T) {
	snapshot := filepath.Join(t.TempDir(), "snapshot.db")
	mustRun(t, []string{"ETCDCTL_ENDPOINTS=" + serveKeys(t)},
		"put app/db replicas=2", "put app/web replicas=1", "put app/worker replicas=3", "snapshot save "+snapshot)
	n, stop := damagedMembers(t, 1).StartOne(t, 0)
	defer stop()
	nt.AwaitReady(t, n)
	environ := []string{"ETCDCTL_ENDPOINTS=" + n.Address()}
	wantOutput(t, environ, "rewind app/ --apply --from "+snapshot, 0, "changed back   app/web", "done for 1 key")
	wantKeys(t, environ, "app/", "app/db replicas=2 app/web replicas=1 app/worker replicas=3")
}

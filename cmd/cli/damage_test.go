package cli

import (
	"bytes"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/test/kit/await"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

// changeByte replaces replicas=1 with replicas=9 in the database file of a stopped server.
func changeByte(t *testing.T, dataDir string) {
	t.Helper()
	path := nt.Must[string](t)(datadir.DatabasePath(dataDir))
	file := nt.Must[[]byte](t)(os.ReadFile(path))
	if !bytes.Contains(file, []byte("replicas=1")) {
		t.Fatalf("%s lacks the value", path)
	}
	if err := os.WriteFile(path, bytes.ReplaceAll(file, []byte("replicas=1"), []byte("replicas=9")), 0o600); err != nil {
		t.Fatal(err)
	}
}

const aboutWeb = `the stored value of key "app/web" at revision 3 is damaged`

func wantDataLoss(t *testing.T, what string, err error) {
	t.Helper()
	if s := status.Convert(err); s.Code() != codes.DataLoss || !strings.Contains(s.Message(), aboutWeb) {
		t.Errorf("%s: got %v, want DataLoss with the key", what, err)
	}
}

// damagedMembers returns stopped members with three keys. The value of app/web, at revision 3, is changed on each member.
//
// A member heals a recent value from its own Raft log. So the keys come from a snapshot, and are in no Raft log.
func damagedMembers(t *testing.T, count int) nt.Members {
	t.Helper()
	source, file := nt.ServeNode(t, "--listen-peer-urls="+nt.FreeURL(t)), filepath.Join(t.TempDir(), "snapshot")
	c := nt.ClientAs(t, "", source)
	for _, kv := range [][2]string{{"app/db", "replicas=2"}, {"app/web", "replicas=1"}, {"app/worker", "replicas=3"}} {
		nt.Must[*clientv3.PutResponse](t)(c.Put(nt.Patient(t), kv[0], kv[1]))
	}
	if o := run(t, nil, "snapshot", "save", file, "--endpoints", source); o.code != 0 {
		t.Fatalf("save: %+v", o)
	}
	m := nt.NewMembers(t, count)
	var initial []string
	for i, name := range m.Names {
		initial = append(initial, name+"="+m.Peers[i])
	}
	for i, name := range m.Names {
		o := run(t, nil, "snapshot", "restore", file, "--data-dir", m.Dir[i], "--name", name,
			"--initial-advertise-peer-urls", m.Peers[i], "--initial-cluster", strings.Join(initial, ","))
		if o.code != 0 {
			t.Fatalf("restore: %+v", o)
		}
	}
	_, stops := m.Start(t)
	for i, stop := range stops {
		stop()
		changeByte(t, m.Dir[i])
	}
	return m
}

// A byte changes on the disk of a single server. The test follows the damage until it is gone.
func TestChangedByte(t *testing.T) {
	m, ctx := damagedMembers(t, 1), nt.Patient(t)
	o := run(t, nil, "check", "--data-dir", m.Dir[0])
	if o.code != 1 || !strings.Contains(o.stdout, `key "app/web" at revision 3 is damaged`) || strings.Contains(o.stdout, "sound") || !strings.Contains(o.stderr, "keelson repair") {
		t.Errorf("check: %+v", o)
	}

	n, stop := m.StartOne(t, 0, "--patrol-interval=1s", "--feature-gates=InitialCorruptCheck=true")
	nt.AwaitReady(t, n)
	await.Until(t, "the first round of the patrol", func() bool { return n.Page(t)["keelson_patrol_last_round_timestamp_seconds"] > 0 })
	if got := n.Page(t)["keelson_damaged_entries"]; got != 1 {
		t.Errorf("the patrol has found %v damaged entries, want 1", got)
	}
	c := nt.ClientAs(t, "", n.Address())
	_, err := c.Get(ctx, "app/web")
	wantDataLoss(t, "get", err)
	_, err = c.Get(ctx, "app/", clientv3.WithPrefix())
	wantDataLoss(t, "list", err)
	nt.Must[*clientv3.GetResponse](t)(c.Get(ctx, "app/", clientv3.WithPrefix(), clientv3.WithKeysOnly()))
	nt.Must[*clientv3.GetResponse](t)(c.Get(ctx, "app/db"))
	snapshot := func() error {
		stream, err := pb.NewMaintenanceClient(c.ActiveConnection()).Snapshot(ctx, &pb.SnapshotRequest{})
		for err == nil {
			_, err = stream.Recv()
		}
		return err
	}
	wantDataLoss(t, "snapshot", snapshot())

	// Use a plain stream. At a cancellation, etcd's Go client drops the reason, and the events that it has not passed on yet.
	watch := nt.Must[pb.Watch_WatchClient](t)(pb.NewWatchClient(c.ActiveConnection()).Watch(ctx))
	create := &pb.WatchCreateRequest{Key: []byte("app/"), RangeEnd: []byte("app0"), StartRevision: 2}
	if err := watch.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}); err != nil {
		t.Fatal(err)
	}
	var values []string
	var last *pb.WatchResponse
	for !last.GetCanceled() {
		last = nt.Must[*pb.WatchResponse](t)(watch.Recv())
		for _, e := range last.Events {
			values = append(values, string(e.Kv.Value))
		}
	}
	if got := strings.Join(values, " "); got != "replicas=2" || !strings.Contains(last.CancelReason, aboutWeb) {
		t.Errorf("the watch got %q, and ended with %q", got, last.CancelReason)
	}

	body := func(r *http.Response, err error) string {
		defer nt.Must[*http.Response](t)(r, err).Body.Close()
		return r.Status + " " + string(nt.Must[[]byte](t)(io.ReadAll(r.Body)))
	}
	got := body(http.Post(m.Clients[0]+"/v3/kv/range", "application/json", strings.NewReader(`{"key":"YXBwL3dlYg=="}`)))
	if !strings.HasPrefix(got, "500") || !strings.Contains(got, `key \"app/web\" at revision 3`) {
		t.Errorf("the JSON gateway answers %s", got)
	}
	for _, path := range []string{"/health", "/livez", "/readyz"} {
		if got := body(http.Get(m.Clients[0] + path)); !strings.HasPrefix(got, "200") {
			t.Errorf("%s answers %s", path, got)
		}
	}

	put := nt.Must[*clientv3.PutResponse](t)(c.Put(ctx, "app/web", "replicas=4"))
	nt.Must[*clientv3.GetResponse](t)(c.Get(ctx, "app/", clientv3.WithPrefix()))
	wantDataLoss(t, "snapshot before the compaction", snapshot())
	nt.Must[*clientv3.CompactResponse](t)(c.Compact(ctx, put.Header.Revision, clientv3.WithCompactPhysical()))
	if err := snapshot(); err != io.EOF {
		t.Errorf("snapshot after the compaction: %v", err)
	}
	stop()
	if o := run(t, nil, "check", "--data-dir", m.Dir[0]); o.code != 0 {
		t.Errorf("check at the end: %+v", o)
	}
}

// No member can heal a value that is damaged on all of them. A follower then passes the leader's error on.
func TestChangedByteOnAllMembers(t *testing.T) {
	slow.Test(t)
	nodes, _ := damagedMembers(t, 2).Start(t)
	for _, n := range nodes {
		nt.AwaitReady(t, n)
		c := nt.ClientAs(t, "", n.Address())
		await.Until(t, "an answer from the member", func() bool { // an election can delay the answer
			_, err := c.Put(nt.Patient(t), "app/web", "", clientv3.WithIgnoreValue())
			if err == nil || status.Code(err) == codes.DataLoss {
				wantDataLoss(t, "put that keeps the value", err)
				return true
			}
			return false
		})
	}
}

package store_test

import (
	"context"
	"fmt"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/memory"
	"github.com/keelson-io/keelson/server/history/historypb"
	"github.com/keelson-io/keelson/server/store"
	"github.com/keelson-io/keelson/test/kit/assert"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

// runDamaged returns a client of a store with the history below. The value of k/b at revision 3 has the given damage. The store has
// been restarted, so it has no values in memory.
//
//	2: k/a    3: k/c and k/b    4: k/a    5: k/d and k/b    6: k/a    7 to 36: other
func runDamaged(t *testing.T, d memory.Damage) *clientv3.Client {
	t.Helper()
	ctx, mem := nt.Patient(t), memory.NewDatabase()
	open := func() *memory.Datastore {
		log := memory.NewDatastore()
		log.Log = mem.Open()
		return log
	}
	c, stop := runOn(t, open(), store.Options{})
	for i, keys := range strings.Fields("k/a k/c,k/b k/a k/d,k/b k/a" + strings.Repeat(" other", 30)) {
		var ops []clientv3.Op
		for key := range strings.SplitSeq(keys, ",") {
			ops = append(ops, clientv3.OpPut(key, fmt.Sprint(key, "@", i+2)))
		}
		nt.Must[*clientv3.TxnResponse](t)(c.Txn(ctx).Then(ops...).Commit())
	}
	stop()
	c, _ = runOn(t, open(), store.Options{})
	var position int64
	err := mem.Open().Scan(ctx, drivers.ScanOptions{Values: true}, func(entries []drivers.Entry) error {
		for _, e := range entries {
			if string(e.Value) == "k/b@3" {
				position = e.Position
			}
		}
		return nil
	})
	assert.Equal(t, err, nil)
	mem.Damage(position, d)
	return c
}

const aboutB = `keelson: the stored value of key "k/b" at revision 3 is damaged`

func wantDataLoss(t *testing.T, what string, err error, text string) {
	t.Helper()
	if s := status.Convert(err); s.Code() != codes.DataLoss || !strings.Contains(s.Message(), text) {
		t.Errorf("%s: got %v, want DataLoss with %s", what, err, text)
	}
}

// lastError reads a stream to its end.
func lastError[M any](stream interface{ Recv() (M, error) }, err error) error {
	for err == nil {
		_, err = stream.Recv()
	}
	return err
}

func TestDamagedValueIsDataLoss(t *testing.T) {
	t.Setenv("TMPDIR", t.TempDir())
	c, ctx := runDamaged(t, memory.BadValue), nt.Patient(t)
	conn := c.ActiveConnection()
	_, err := c.Get(ctx, "k/", clientv3.WithPrefix(), clientv3.WithRev(3))
	wantDataLoss(t, "list", err, aboutB)
	_, err = pb.NewMaintenanceClient(conn).HashKV(ctx, &pb.HashKVRequest{})
	wantDataLoss(t, "hash", err, aboutB)
	wantDataLoss(t, "snapshot", lastError(pb.NewMaintenanceClient(conn).Snapshot(ctx, &pb.SnapshotRequest{})), aboutB)
	changes := &historypb.ChangesRequest{Keys: &historypb.Range{Key: []byte("k/b")}}
	wantDataLoss(t, "history", lastError(historypb.NewHistoryClient(conn).Changes(ctx, changes)), aboutB)
	_, err = c.Txn(ctx).Then(clientv3.OpPut("done", ""), clientv3.OpGet("k/b", clientv3.WithRev(3))).Commit()
	wantDataLoss(t, "write", err, "the request has taken effect")
	assert.Equal(t, nt.Must[*clientv3.GetResponse](t)(c.Get(ctx, "done")).Count, 1)
	// The leader of the election "k" is its oldest key, k/a. The election does not need the damaged value.
	leader := nt.Must[*v3electionpb.LeaderResponse](t)(v3electionpb.NewElectionClient(conn).Leader(ctx, &v3electionpb.LeaderRequest{Name: []byte("k")}))
	assert.Equal(t, string(leader.Kv.Value), "k/a@6")
	assert.Equal(t, len(nt.Must[*pb.StatusResponse](t)(pb.NewMaintenanceClient(conn).Status(ctx, &pb.StatusRequest{})).Errors), 0)
}

func TestDamagedMetaIsDataLoss(t *testing.T) {
	c, ctx := runDamaged(t, memory.BadMeta), nt.Patient(t)
	_, err := c.Get(ctx, "k/b", clientv3.WithRev(3))
	wantDataLoss(t, "get", err, "stored data is damaged")
	// The scan of the log fails, but these watchers do not need the entry.
	stream := nt.Must[pb.Watch_WatchClient](t)(pb.NewWatchClient(c.ActiveConnection()).Watch(ctx))
	got := watchAll(t, ctx, c, stream, &pb.WatchCreateRequest{Key: []byte("k/c"), RangeEnd: []byte{0}, StartRevision: 2})
	assert.Equal(t, got[0], "k/c@3 k/d@5 "+others+"z ")
}

// others is what watchAll returns for the key "other".
var others = func() (s string) {
	for rev := 7; rev <= 36; rev++ {
		s += fmt.Sprint("other@", rev, " ")
	}
	return s
}()

// watchAll starts watchers on one stream, and then puts the value "z" into the keys k/c and z. It returns what each watcher has got
// up to its first such event or its cancellation.
func watchAll(t *testing.T, ctx context.Context, c *clientv3.Client, stream pb.Watch_WatchClient, requests ...*pb.WatchCreateRequest) []string {
	t.Helper()
	for _, r := range requests {
		assert.Equal(t, stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: r}}), nil)
	}
	nt.Must[*clientv3.TxnResponse](t)(c.Txn(ctx).Then(clientv3.OpPut("k/c", "z"), clientv3.OpPut("z", "z")).Commit())
	got, ended := make([]string, len(requests)), map[int64]bool{}
	for len(ended) < len(requests) {
		r := nt.Must[*pb.WatchResponse](t)(stream.Recv())
		if ended[r.WatchId] {
			t.Errorf("a response after the watcher's end: %v", r)
		}
		for _, e := range r.Events {
			if !ended[r.WatchId] {
				got[r.WatchId] += string(e.Kv.Value) + " "
			}
			if string(e.Kv.Value) == "z" {
				ended[r.WatchId] = true
			}
		}
		if r.Canceled {
			got[r.WatchId] += fmt.Sprint("canceled after ", r.Header.Revision, ": ", r.CancelReason)
			ended[r.WatchId] = true
		}
	}
	return got
}

func TestWatchOverDamagedValue(t *testing.T) {
	prefix := func(start int64) *pb.WatchCreateRequest {
		return &pb.WatchCreateRequest{Key: []byte("k/"), RangeEnd: []byte("k0"), StartRevision: start}
	}
	all := func(start int64) *pb.WatchCreateRequest {
		return &pb.WatchCreateRequest{Key: []byte("k"), RangeEnd: []byte{0}, StartRevision: start}
	}
	withPrev := prefix(4)
	withPrev.PrevKv = true
	cases := []struct {
		r    *pb.WatchCreateRequest
		want string
	}{
		// The index serves these watchers, unless they catch up together with the wide ones.
		{prefix(2), "k/a@2 canceled after 2: " + aboutB},
		{&pb.WatchCreateRequest{Key: []byte("k/b"), StartRevision: 3}, "canceled after 2: " + aboutB},
		{&pb.WatchCreateRequest{Key: []byte("k/c"), StartRevision: 2}, "k/c@3 z "},
		{withPrev, "k/a@4 canceled after 4: " + aboutB},
		{prefix(4), "k/a@4 k/d@5 k/b@5 k/a@6 z "},
		// These watchers begin with a scan of the log.
		{all(2), "k/a@2 canceled after 2: " + aboutB},
		{all(4), "k/a@4 k/d@5 k/b@5 k/a@6 " + others + "z "},
		{&pb.WatchCreateRequest{Key: []byte("k/c"), RangeEnd: []byte{0}, StartRevision: 2}, "k/c@3 k/d@5 " + others + "z "},
	}
	for _, some := range []int{5, len(cases)} {
		c, ctx := runDamaged(t, memory.BadValue), nt.Patient(t)
		var requests []*pb.WatchCreateRequest
		for _, tc := range cases[:some] {
			requests = append(requests, tc.r)
		}
		stream := nt.Must[pb.Watch_WatchClient](t)(pb.NewWatchClient(c.ActiveConnection()).Watch(ctx))
		for i, got := range watchAll(t, ctx, c, stream, requests...) {
			if got != cases[i].want {
				t.Errorf("watcher %v got %s, want %s", cases[i].r, got, cases[i].want)
			}
		}
	}
}

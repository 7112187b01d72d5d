package store_test

import (
	"bufio"
	"fmt"
	"net/http"
	"runtime"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/gorilla/websocket"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/etcdtest"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

// allocations returns the number of objects that the whole process allocates during fn. The test must not be parallel.
func allocations(fn func()) uint64 {
	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	fn()
	runtime.ReadMemStats(&after)
	return after.Mallocs - before.Mallocs
}

// Decoding makes an object of each element of a list. So the server must refuse a request with too many before it decodes them.
func TestLongListsAreNotDecoded(t *testing.T) {
	const elements = 500_000
	address, ctx := nt.ServeNode(t), await.Context(t)
	conn := nt.PlainConn(t, address)
	flat := &pb.TxnRequest{Compare: slices.Repeat([]*pb.Compare{{}}, elements)}
	// Each level of this transaction is within --max-txn-ops.
	nested := &pb.TxnRequest{Compare: slices.Repeat([]*pb.Compare{{Key: []byte("k")}}, 40)}
	for range 2 {
		ops := slices.Repeat([]*pb.RequestOp{{Request: &pb.RequestOp_RequestTxn{RequestTxn: nested}}}, 40)
		nested = &pb.TxnRequest{Success: ops, Failure: ops}
	}
	call := func(method string, request proto.Message) func() string {
		return func() string { return fmt.Sprint(conn.Invoke(ctx, method, request, new(pb.TxnResponse))) }
	}
	post := func(path, text string) func() string {
		return func() string {
			resp := nt.Must[*http.Response](t)(http.Post("http://"+address+path, "application/json", strings.NewReader(text)))
			defer resp.Body.Close()
			line, _ := bufio.NewReader(resp.Body).ReadString('\n') // a watch that was accepted would not end
			return line
		}
	}
	compares := `{"compare":[` + strings.Repeat("{},", elements) + "{}]}"
	filters := `{"create_request":{"filters":[` + strings.Repeat(`"NOPUT",`, elements) + "0]}}"
	for name, send := range map[string]func() string{
		"gRPC":         call(pb.KV_Txn_FullMethodName, flat),
		"gRPC, nested": call(pb.KV_Txn_FullMethodName, nested),
		"gRPC, URLs":   call(pb.Cluster_MemberAdd_FullMethodName, &pb.MemberAddRequest{PeerURLs: slices.Repeat([]string{"ab"}, elements)}),
		"JSON":         post("/v3/kv/txn", compares),
		"JSON, stream": post("/v3/watch", filters),
		"WebSocket": func() string {
			socket, _, err := websocket.DefaultDialer.DialContext(ctx, "ws://"+address+"/v3/kv/txn", nil)
			assert.OK(t, err)
			defer socket.Close()
			assert.OK(t, socket.SetReadDeadline(time.Now().Add(20*time.Second)))
			assert.OK(t, socket.WriteMessage(websocket.TextMessage, []byte(compares)))
			_, answer, err := socket.ReadMessage()
			return fmt.Sprint(string(answer), err)
		},
	} {
		var answer string
		if n := allocations(func() { answer = send() }); n > elements/10 || !strings.Contains(answer, "too many") {
			t.Errorf("%s: got %.200q after %d allocations, want a refusal after few", name, answer, n)
		}
	}
}

// A flat transaction within --max-txn-ops is never refused for its number of elements.
func TestLongListsWithinMaxTxnOps(t *testing.T) {
	slow.Test(t)
	const elements = 110_000
	address := nt.ServeNode(t, fmt.Sprint("--max-txn-ops=", elements))
	txn := &pb.TxnRequest{Compare: slices.Repeat([]*pb.Compare{{Key: []byte("k")}}, elements)}
	nt.Must[*pb.TxnResponse](t)(pb.NewKVClient(nt.PlainConn(t, address)).Txn(await.Context(t), txn))
	text := `{"compare":[` + strings.Repeat(`{"key":"aw=="},`, elements-1) + `{"key":"aw=="}]}`
	resp := nt.Must[*http.Response](t)(http.Post("http://"+address+"/v3/kv/txn", "application/json", strings.NewReader(text)))
	defer resp.Body.Close()
	assert.Equal(t, resp.StatusCode, http.StatusOK)
}

// Users and roles count towards the quota. A full store still lets its operator take permissions away.
func TestRolesStayWithinQuota(t *testing.T) {
	const quota = 4 << 20
	address, ctx := nt.ServeNode(t, fmt.Sprint("--quota-backend-bytes=", quota)), await.Context(t)
	c, key := etcdtest.Client(t, clientv3.Config{Endpoints: []string{address}}), strings.Repeat("k", 200<<10)
	var err error
	for i := 0; err == nil; i++ {
		if i*len(key) > 4*quota {
			t.Fatal("the roles have four times the size of the quota")
		}
		if _, err = c.RoleAdd(ctx, fmt.Sprint(i)); err == nil {
			_, err = c.RoleGrantPermission(ctx, fmt.Sprint(i), key, "", clientv3.PermissionType(clientv3.PermRead))
		}
	}
	assert.Equal(t, err, rpctypes.ErrNoSpace)
	nt.Must[*clientv3.AuthRoleRevokePermissionResponse](t)(c.RoleRevokePermission(ctx, "0", key, ""))
	nt.Must[*clientv3.AuthRoleDeleteResponse](t)(c.RoleDelete(ctx, "1"))
}

// As in etcd, an operator can turn authentication on while the store is full.
func TestFullStoreTakesItsFirstUsers(t *testing.T) {
	address, ctx := nt.ServeNode(t, "--quota-backend-bytes=5120"), await.Context(t)
	c := etcdtest.Client(t, clientv3.Config{Endpoints: []string{address}})
	_, err := c.Put(ctx, "k", strings.Repeat("v", 8<<10))
	assert.Equal(t, err, rpctypes.ErrNoSpace)
	nt.Must[*clientv3.AuthRoleAddResponse](t)(c.RoleAdd(ctx, "root"))
	nt.Must[*clientv3.AuthUserAddResponse](t)(c.UserAdd(ctx, "root", "secret"))
	nt.Must[*clientv3.AuthUserGrantRoleResponse](t)(c.UserGrantRole(ctx, "root", "root"))
	nt.Must[*clientv3.AuthEnableResponse](t)(c.AuthEnable(ctx))
}

// Each change of a role stores the whole role again. Its old versions must go at once, or a few grants would fill the quota.
func TestOldRolesAreScrubbed(t *testing.T) {
	address, ctx := nt.ServeNode(t), await.Context(t)
	c := etcdtest.Client(t, clientv3.Config{Endpoints: []string{address}})
	nt.Must[*clientv3.AuthRoleAddResponse](t)(c.RoleAdd(ctx, "r"))
	for i := range 40 { // the versions have 16 MB together, and the last one 0.8 MB
		key := fmt.Sprint(i, strings.Repeat("k", 20<<10))
		nt.Must[*clientv3.AuthRoleGrantPermissionResponse](t)(c.RoleGrantPermission(ctx, "r", key, "", clientv3.PermissionType(clientv3.PermRead)))
	}
	await.Until(t, "a scrub of the old versions", func() bool {
		return nt.Must[*clientv3.StatusResponse](t)(c.Status(ctx, address)).DbSizeInUse < 4<<20
	})
}

// Changes of a large role must not outrun the scrubs of its old versions.
func TestOldRolesDoNotFillQuota(t *testing.T) {
	slow.Test(t)
	address, ctx := nt.ServeNode(t, "--quota-backend-bytes=12000000"), await.Context(t)
	c := etcdtest.Client(t, clientv3.Config{Endpoints: []string{address}})
	grant := func(key string) {
		nt.Must[*clientv3.AuthRoleGrantPermissionResponse](t)(c.RoleGrantPermission(ctx, "r", key, "", clientv3.PermissionType(clientv3.PermRead)))
	}
	nt.Must[*clientv3.AuthRoleAddResponse](t)(c.RoleAdd(ctx, "r"))
	grant(strings.Repeat("k", 1<<20))
	for i := range 100 {
		grant(fmt.Sprint(i))
	}
	for i := range 100 {
		nt.Must[*clientv3.AuthRoleRevokePermissionResponse](t)(c.RoleRevokePermission(ctx, "r", fmt.Sprint(i), ""))
	}
	etcdtest.Create(t, c, "k", "v")
}

// The server does not hold all previous values of a large delete at once, if the client can join fragments. Other clients get the
// revision in one message, as etcd guarantees.
func TestLargeRevisionIsSentInParts(t *testing.T) {
	slow.Test(t)
	const keys, size = 200, 100 << 10
	address, ctx := nt.ServeNode(t), await.Context(t)
	c := etcdtest.Client(t, clientv3.Config{Endpoints: []string{address}, MaxCallRecvMsgSize: 2 << 20})
	for i := range keys {
		etcdtest.Create(t, c, fmt.Sprintf("k%03d", i), strings.Repeat(fmt.Sprint(i%10), size))
	}
	first := nt.Must[*clientv3.DeleteResponse](t)(c.Delete(ctx, "k000")).Header.Revision
	nt.Must[*clientv3.DeleteResponse](t)(c.Delete(ctx, "k", clientv3.WithPrefix()))

	joined := c.Watch(ctx, "k", clientv3.WithPrefix(), clientv3.WithPrevKV(), clientv3.WithRev(first))
	assert.Equal(t, len(await.Value(t, "the small revision", joined).Events), 1)
	events := await.Value(t, "the large revision", joined).Events
	assert.Equal(t, len(events), keys-1)
	for i, e := range events {
		assert.Equal(t, string(e.PrevKv.Value) == strings.Repeat(fmt.Sprint((i+1)%10), size), true)
	}

	plain := nt.Must[pb.Watch_WatchClient](t)(pb.NewWatchClient(nt.PlainConn(t, address)).Watch(ctx, grpc.MaxCallRecvMsgSize(2*keys*size)))
	create := &pb.WatchCreateRequest{Key: []byte("k"), RangeEnd: []byte("l"), PrevKv: true, StartRevision: first + 1}
	assert.OK(t, plain.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}))
	assert.Equal(t, nt.Must[*pb.WatchResponse](t)(plain.Recv()).Created, true)
	assert.Equal(t, len(nt.Must[*pb.WatchResponse](t)(plain.Recv()).Events), keys-1)
}

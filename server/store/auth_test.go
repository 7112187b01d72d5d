package store_test

import (
	"errors"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/server/history/historypb"
	"github.com/keelson-io/keelson/test/kit/await"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/pg"
)

// watched is a raw gRPC watch stream. A clientv3 watch would drop events and the cancel reason when the watch is canceled.
type watched struct {
	t      *testing.T
	stream pb.Watch_WatchClient
}

func watchAs(t *testing.T, address, user, prefix string) *watched {
	t.Helper()
	c := nt.ClientAs(t, user, address)
	ctx := t.Context()
	if user != "" {
		ctx = nt.WithToken(ctx, nt.Must[*clientv3.AuthenticateResponse](t)(c.Authenticate(ctx, user, user)).Token)
	}
	w := &watched{t, nt.Must[pb.Watch_WatchClient](t)(pb.NewWatchClient(c.ActiveConnection()).Watch(ctx))}
	create := &pb.WatchCreateRequest{Key: []byte(prefix), RangeEnd: []byte(clientv3.GetPrefixRangeEnd(prefix))}
	if err := w.stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}); err != nil {
		t.Fatal(err)
	}
	return w
}

func (w *watched) next() *pb.WatchResponse {
	w.t.Helper()
	return nt.Must[*pb.WatchResponse](w.t)(w.stream.Recv())
}

// A watch gets all events until its user loses the permission, and none after that.
func TestWatchEndsWhenPermissionIsRevoked(t *testing.T) {
	address := nt.ServeNode(t)
	ctx := t.Context()
	nobody := watchAs(t, address, "", "a/")
	nobody.next()
	nt.Users(t, address, "a", "b")
	if r, err := nobody.stream.Recv(); status.Code(err) != codes.Unavailable {
		t.Errorf("anonymous watch: got %v, %v, want the end of the stream", r, err)
	}
	root, watching, other := nt.ClientAs(t, "root", address), watchAs(t, address, "a", "a/"), watchAs(t, address, "b", "b/")
	watching.next()
	other.next()
	// Keep writing while the permission is revoked. The revisions then show which writes came before the revocation.
	written, stop := make(chan int64, 1), make(chan struct{})
	go func() {
		for last := int64(0); ; {
			select {
			case <-stop:
				written <- last
				return
			default:
			}
			if r, err := root.Put(ctx, "a/k", "v"); err == nil {
				last = r.Header.Revision
			}
		}
	}()
	seen := int64(1)
	var end *pb.WatchResponse
	var revoked *clientv3.AuthUserRevokeRoleResponse
	for end == nil {
		r := watching.next()
		for _, e := range r.Events {
			if e.Kv.ModRevision != seen+1 {
				t.Fatalf("revision %d follows %d", e.Kv.ModRevision, seen)
			}
			seen = e.Kv.ModRevision
		}
		if seen > 20 && revoked == nil {
			revoked = nt.Must[*clientv3.AuthUserRevokeRoleResponse](t)(root.UserRevokeRole(ctx, "a", "a"))
		}
		if r.Canceled {
			end = r
		}
	}
	await.Until(t, "a write after the revocation", func() bool {
		return nt.Must[*clientv3.GetResponse](t)(root.Get(ctx, "a/k")).Header.Revision > revoked.Header.Revision
	})
	close(stop)
	if last := <-written; end.CancelReason != rpctypes.ErrGRPCPermissionDenied.Error() || seen != revoked.Header.Revision || last <= seen {
		t.Errorf("events up to revision %d, and then %v; the right was taken away at %d, and %d was written", seen, end, revoked.Header.Revision, last)
	}
	if _, err := root.Put(ctx, "b/k", "v"); err != nil {
		t.Fatal(err)
	}
	if r := other.next(); len(r.Events) != 1 {
		t.Errorf("the watch of another user has %v", r)
	}
	if r := watchAs(t, address, "a", "a/").next(); !r.Canceled || !r.Created || r.CancelReason != rpctypes.ErrGRPCPermissionDenied.Error() {
		t.Errorf("a new watch: %v", r)
	}
}

// The lock service, the history service and the JSON API must check the permissions of their callers.
func TestServicesCheckPermissions(t *testing.T) {
	address := nt.ServeNode(t)
	nt.Users(t, address, "a", "b")
	ctx := t.Context()
	a, b := nt.ClientAs(t, "a", address), nt.ClientAs(t, "b", address)
	for _, key := range []string{"a/1", "a/2"} {
		if _, err := a.Put(ctx, key, "secret of a"); err != nil {
			t.Fatal(err)
		}
	}
	lock := func(c *clientv3.Client, name string) error {
		_, err := v3lockpb.NewLockClient(c.ActiveConnection()).Lock(ctx, &v3lockpb.LockRequest{Name: []byte(name)})
		return err
	}
	for _, l := range []struct {
		name string
		err  error
	}{
		{"own", lock(a, "a/lock")}, {"of another", lock(b, "a/lock")}, {"nobody's", lock(nt.ClientAs(t, "", address), "a/lock")},
	} {
		if (l.err == nil) != (l.name == "own") {
			t.Errorf("the lock %s: %v", l.name, l.err)
		}
	}
	changes := func(c *clientv3.Client) (found []string, err error) {
		stream, err := historypb.NewHistoryClient(c.ActiveConnection()).Changes(ctx, &historypb.ChangesRequest{Keys: &historypb.Range{Key: []byte{0}, RangeEnd: []byte{0}}})
		for err == nil {
			var r *historypb.ChangesResponse
			if r, err = stream.Recv(); err == nil {
				for _, change := range r.GetChanges() {
					found = append(found, string(change.GetKey())+" by "+change.GetUser())
				}
			}
		}
		if errors.Is(err, io.EOF) {
			err = nil
		}
		return found, err
	}
	if found, err := changes(a); err != nil || len(found) != 3 || found[0] != "a/1 by a" || !strings.HasSuffix(found[2], " by a") {
		t.Errorf("a finds %q, %v", found, err)
	}
	if found, err := changes(b); err != nil || len(found) != 0 {
		t.Errorf("b finds %q, %v", found, err)
	}
	if found, err := changes(nt.ClientAs(t, "", address)); !errors.Is(rpctypes.Error(err), rpctypes.ErrUserEmpty) {
		t.Errorf("anonymous history: got %q, %v, want ErrUserEmpty", found, err)
	}
	if _, err := nt.ClientAs(t, "root", address).UserAdd(ctx, "roleless", "roleless"); err != nil {
		t.Fatal(err)
	}
	if found, err := changes(nt.ClientAs(t, "roleless", address)); !errors.Is(rpctypes.Error(err), rpctypes.ErrPermissionDenied) {
		t.Errorf("a user without rights finds %q, %v", found, err)
	}
	in, err := b.Authenticate(ctx, "b", "b")
	if err != nil {
		t.Fatal(err)
	}
	ask := func(token, key string) string {
		r := nt.Must[*http.Request](t)(http.NewRequestWithContext(ctx, http.MethodPost, "http://"+address+"/v3/kv/range", strings.NewReader(`{"key":"`+key+`"}`)))
		if metadata, ok := strings.CutPrefix(token, "metadata "); ok {
			r.Header.Set("Grpc-Metadata-Token", metadata)
		} else if token != "" {
			r.Header.Set("Authorization", token)
		}
		resp := nt.Must[*http.Response](t)(http.DefaultClient.Do(r))
		defer resp.Body.Close()
		return string(nt.Must[[]byte](t)(io.ReadAll(resp.Body)))
	}
	const a1, b1 = "YS8x", "Yi8x" // a/1 and b/1 in base64
	for _, c := range []struct{ token, key, says string }{
		{in.Token, b1, `"header"`}, {"metadata " + in.Token, b1, `"header"`}, {"Bearer " + in.Token, b1, `"header"`}, {in.Token, a1, "permission denied"}, {"", b1, "user name is empty"}, {"x", b1, "invalid auth token"},
	} {
		if got := ask(c.token, c.key); !strings.Contains(got, c.says) {
			t.Errorf("%q asks for %s: %s", c.token, c.key, got)
		}
	}
}

// checkAuthOnAll checks that all servers accept a token issued by one server, and enforce a revocation made on one server.
func checkAuthOnAll(t *testing.T, addresses []string) {
	t.Helper()
	ctx := t.Context()
	last := addresses[len(addresses)-1]
	nt.Users(t, last, "a", "b")
	in := nt.Must[*clientv3.AuthenticateResponse](t)(nt.ClientAs(t, "a", last).Authenticate(ctx, "a", "a"))
	for i, address := range addresses {
		c := nt.ClientAs(t, "", address)
		with := nt.WithToken(ctx, in.Token)
		key := fmt.Sprintf("a/%d", i)
		if _, err := c.Put(with, key, "v"); err != nil {
			t.Errorf("a put on server %d: %v", i, err)
		}
		if r, err := c.Get(with, key); err != nil || len(r.Kvs) != 1 {
			t.Errorf("a get on server %d: %v, %v", i, r, err)
		}
		if _, err := c.Put(with, "b/k", "v"); !errors.Is(err, rpctypes.ErrPermissionDenied) {
			t.Errorf("a put of another user's key on server %d: %v", i, err)
		}
		if _, err := c.Put(ctx, key, "v"); !errors.Is(err, rpctypes.ErrUserEmpty) {
			t.Errorf("anonymous put on server %d: got %v, want ErrUserEmpty", i, err)
		}
		if _, err := c.UserAdd(with, "c", "c"); !errors.Is(err, rpctypes.ErrPermissionDenied) {
			t.Errorf("a adds a user on server %d: %v", i, err)
		}
		l, err := c.Grant(with, 100)
		if err != nil {
			t.Errorf("a lease on server %d: %v", i, err)
			continue
		}
		if _, err := c.Put(with, key, "v", clientv3.WithLease(l.ID)); err != nil {
			t.Error(err)
		}
		if _, err := nt.ClientAs(t, "b", address).Revoke(ctx, l.ID); !errors.Is(err, rpctypes.ErrPermissionDenied) {
			t.Errorf("b revokes a lease of a on server %d: %v", i, err)
		}
		if _, err := nt.ClientAs(t, "a", address).KeepAliveOnce(ctx, l.ID); err != nil {
			t.Errorf("a keeps the lease alive on server %d: %v", i, err)
		}
	}
	for i, address := range addresses {
		root := nt.ClientAs(t, "root", address)
		if _, err := root.UserRevokeRole(ctx, "a", "a"); err != nil {
			t.Fatal(err)
		}
		for j, address := range addresses {
			if r, err := nt.ClientAs(t, "", address).Get(nt.WithToken(ctx, in.Token), "a/0"); !errors.Is(err, rpctypes.ErrPermissionDenied) {
				t.Errorf("server %d took the right away, and server %d answers %v, %v", i, j, r, err)
			}
		}
		if _, err := root.UserGrantRole(ctx, "a", "a"); err != nil {
			t.Fatal(err)
		}
		for j, address := range addresses {
			if _, err := nt.ClientAs(t, "", address).Get(nt.WithToken(ctx, in.Token), "a/0"); err != nil {
				t.Errorf("server %d gave the right back, and server %d answers %v", i, j, err)
			}
		}
	}
	if _, err := nt.ClientAs(t, "root", addresses[0]).UserChangePassword(ctx, "a", "other"); err != nil {
		t.Fatal(err)
	}
	for j, address := range addresses {
		if _, err := nt.ClientAs(t, "", address).Get(nt.WithToken(ctx, in.Token), "a/0"); !errors.Is(err, rpctypes.ErrInvalidAuthToken) {
			t.Errorf("after another password server %d answers %v", j, err)
		}
	}
}

// Every member requires passwords, and a token stays valid under the next leader.
func TestAuthInCluster(t *testing.T) {
	slow.Test(t)
	m := nt.NewMembers(t, 3)
	nodes, stops := m.Start(t, nt.SteadyLeader)
	checkAuthOnAll(t, m.Clients)
	in := nt.Must[*clientv3.AuthenticateResponse](t)(nt.ClientAs(t, "b", m.Clients[1]).Authenticate(t.Context(), "b", "b"))
	leader := slices.IndexFunc(nodes, func(n *nt.Node) bool { return n.Group.LeaderID() == n.Store().MemberID() })
	if leader < 0 {
		t.Fatal("nobody leads")
	}
	stops[leader]()
	next := m.Clients[(leader+1)%3]
	if _, err := nt.ClientAs(t, "", next).Put(nt.WithToken(t.Context(), in.Token), "b/k", "v"); err != nil {
		t.Errorf("under another leader: %v", err)
	}
}

func TestAuthOnPostgres(t *testing.T) {
	slow.Test(t)
	db := pg.Run(t, pg.Options{})
	var addresses []string
	for range 2 {
		n, _ := nt.StartEqual(t, db.URL("postgres"), "--bcrypt-cost=4")
		addresses = append(addresses, n.Address())
	}
	checkAuthOnAll(t, addresses)
}

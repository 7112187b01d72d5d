package equals_test

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgconn"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/pg"
)

func startProxy(t *testing.T, to pg.Target) *pg.Proxy {
	t.Helper()
	proxy, err := pg.StartProxy(to)
	assert.OK(t, err)
	t.Cleanup(func() { _ = proxy.Close() })
	return proxy
}

// openWatch watches the key "k", and waits for the server's first response.
func openWatch(ctx context.Context, c *clientv3.Client) (clientv3.WatchChan, error) {
	w := c.Watch(ctx, "k", clientv3.WithCreatedNotify())
	first := <-w
	return w, errors.Join(first.Err(), ctx.Err())
}

func awaitEvent(t *testing.T, w clientv3.WatchChan) {
	t.Helper()
	if r := <-w; len(r.Events) != 1 {
		t.Fatalf("got %d events and the error %v, want one event", len(r.Events), r.Err())
	}
}

// A server that cannot follow the database has no leader, until the database is back.
func TestLostLink(t *testing.T) {
	t.Parallel()
	db := pg.Run(t, pg.Options{})
	faults := map[string]func(*pg.Proxy){
		"refused": func(p *pg.Proxy) { p.Refuse(); p.Cut() },
		"silent":  (*pg.Proxy).BlackHole,
		"slow":    func(p *pg.Proxy) { p.Delay(6 * time.Second) },
	}
	type cutOff struct {
		*nt.Node
		proxy           *pg.Proxy
		etcd            *clientv3.Client
		strict, patient clientv3.WatchChan
	}
	ctx, servers := await.Context(t), map[string]cutOff{}
	strict := clientv3.WithRequireLeader(ctx)
	healthy, writer := nt.StartEqual(t, db.URL("postgres"), "--name=healthy")
	for name := range faults {
		s := cutOff{proxy: startProxy(t, db)}
		s.Node, s.etcd = nt.StartEqual(t, s.proxy.URL("postgres"), "--name="+name)
		s.strict = nt.Must[clientv3.WatchChan](t)(openWatch(strict, s.etcd))
		s.patient = nt.Must[clientv3.WatchChan](t)(openWatch(ctx, s.etcd))
		servers[name] = s
	}
	for name, fault := range faults {
		fault(servers[name].proxy)
	}
	nt.Must[*clientv3.PutResponse](t)(writer.Put(ctx, "k", "v"))
	for name, s := range servers {
		if r := <-s.strict; !errors.Is(r.Err(), rpctypes.ErrNoLeader) {
			t.Fatalf("%s: the open watch got %v, want no leader", name, r.Err())
		}
		if _, err := openWatch(strict, s.etcd); !errors.Is(err, rpctypes.ErrNoLeader) {
			t.Errorf("%s: a new watch got %v, want no leader", name, err)
		}
		if _, err := pb.NewKVClient(s.Client(t)).Range(strict, &pb.RangeRequest{Key: []byte("k")}); !errors.Is(err, rpctypes.ErrGRPCNoLeader) {
			t.Errorf("%s: a read got %v, want no leader", name, err)
		}
		page := s.Page(t)
		assert.Equal(t, page["etcd_server_has_leader"]+page["etcd_server_is_leader"], 0)
	}
	assert.Equal(t, healthy.Page(t)["etcd_server_has_leader"], 1)
	for _, s := range servers {
		assert.OK(t, s.proxy.Heal())
		s.proxy.Cut()
	}
	for _, s := range servers {
		awaitEvent(t, s.patient)
		await.Success(t, "a new watch that requires a leader", func(context.Context) error { _, err := openWatch(strict, s.etcd); return err })
		assert.Equal(t, s.Page(t)["etcd_server_has_leader"], 1)
	}
}

// A lock on the whole table, as during a defragmentation, stops the writes of all servers. So it ends no watch.
func TestLockedTableIsNoLostLink(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	db, ctx := pg.Run(t, pg.Options{}), await.Context(t)
	_, c := nt.StartEqual(t, db.URL("postgres"))
	w := nt.Must[clientv3.WatchChan](t)(openWatch(clientv3.WithRequireLeader(ctx), c))
	locker := nt.Must[*pgconn.PgConn](t)(pgconn.Connect(ctx, db.URL("postgres")))
	defer locker.Close(ctx)
	assert.OK(t, locker.Exec(ctx, "BEGIN; LOCK TABLE keelson.log").Close())
	// A second server loses its link after the lock was taken. So when that server notices, the first has waited at least as long.
	proxy := startProxy(t, db)
	_, other := nt.StartEqual(t, proxy.URL("postgres"), "--datastore-name=other")
	clock := nt.Must[clientv3.WatchChan](t)(openWatch(clientv3.WithRequireLeader(ctx), other))
	proxy.BlackHole()
	if r := <-clock; !errors.Is(r.Err(), rpctypes.ErrNoLeader) {
		t.Errorf("the second server's watch got %v, want no leader", r.Err())
	}
	assert.OK(t, errors.Join(proxy.Heal(), locker.Exec(ctx, "COMMIT").Close()))
	nt.Must[*clientv3.PutResponse](t)(c.Put(ctx, "k", "v"))
	awaitEvent(t, w)
}

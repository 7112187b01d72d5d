package kine

import (
	"strings"
	"syscall"
	"testing"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/etcdtest"
	"github.com/keelson-io/keelson/test/kit/kinetest"
	"github.com/keelson-io/keelson/test/kit/launch"
	"github.com/keelson-io/keelson/test/kit/pg"
)

// The tools of a host must not take kine's old rows for the store: Kamaji's COPY fails, and a dump has the writes since the takeover.
// The role is set up as Kamaji sets up a tenant's: it owns the database, and is no superuser.
func TestToolsOnPostgres(t *testing.T) {
	t.Parallel()
	service := pg.RunService(t)
	admin := kinetest.Database{URL: service.Primary.URL("postgres")}
	admin.Query(t, "CREATE ROLE tenant")
	admin.Query(t, "ALTER DATABASE postgres OWNER TO tenant")
	tenant := kinetest.Database{URL: admin.URL + "&role=tenant"}
	endpoint := "--endpoint=" + tenant.Endpoint()
	wantSealed := func() {
		t.Helper()
		admin.WantNoCopy(t)
		tenant.WantNoCopy(t)
		spawn(t, launch.Binary(t, "kine"), endpoint).exits(1, "SQLSTATE 42809") // wrong_object_type: a view can have no index
	}

	kine := spawn(t, launch.Binary(t, "kine"), endpoint)
	etcdtest.Create(t, kine.client(), "/kine", "old")
	kine.signal(syscall.SIGKILL)
	_, err := tenant.Copy(t)
	assert.OK(t, err)

	keelson := spawn(t, link(t), endpoint)
	c := keelson.client()
	wantSealed()
	etcdtest.Create(t, c, "/dumped", "new")
	putBack := service.Dump()
	etcdtest.Create(t, c, "/later", "lost")
	keelson.signal(syscall.SIGTERM).exits(0, "")

	// Restore the dump over the present objects, and then into an empty database.
	for _, prepare := range []string{"SELECT 1", "DROP OWNED BY tenant CASCADE"} {
		admin.Query(t, prepare)
		putBack()
		wantSealed()
		keelson = spawn(t, link(t), endpoint)
		c = keelson.client()
		assert.Equal(t, etcdtest.Get(t, c, "/kine")+" "+etcdtest.Get(t, c, "/dumped"), "old new")
		etcdtest.Create(t, c, "/later", "the restore has removed this key")
		keelson.signal(syscall.SIGTERM).exits(0, "")
	}

	// A migration reads the old rows through the view.
	target := kinetest.Database{URL: pg.Database(t, service.Primary, "target")}
	spawn(t, launch.Binary(t, "keelson"), "migrate", "--from=kine+"+tenant.URL, "--to=kine+"+target.URL, "--yes").exits(0, "equal")
	assert.Equal(t, target.Query(t, "SELECT value FROM kine WHERE name = '/kine'"), "old")

	await.Until(t, "the release, which waits until the server in the dump counts as gone", func() bool {
		release := spawn(t, launch.Binary(t, "keelson"), "kine", "release", endpoint)
		if release.ExitCode() != 0 {
			release.await("in use by another process")
		}
		return release.ExitCode() == 0
	})
	_, err = tenant.Copy(t)
	assert.OK(t, err)
	c = spawn(t, launch.Binary(t, "kine"), endpoint).client()
	assert.Equal(t, etcdtest.Get(t, c, "/kine"), "old")
	etcdtest.Create(t, c, "/dumped", "kine never had this key")
}

// The released table lacks Keelson's writes. So kine must not use their revisions again, and a client that has seen them must list again.
func TestReleaseRaisesTheRevision(t *testing.T) {
	const asOldKine = `ALTER TABLE kine ALTER id TYPE integer, ALTER create_revision TYPE integer, ALTER prev_revision TYPE integer;
		ALTER SEQUENCE kine_id_seq AS integer`
	for name, prepare := range map[string]string{"64 bits": "SELECT 1", "32 bits": asOldKine} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			d := kinetest.Database{URL: pg.Run(t, pg.Options{}).URL("postgres")}
			endpoint := "--endpoint=" + d.Endpoint()
			kine := spawn(t, launch.Binary(t, "kine"), endpoint)
			etcdtest.Create(t, kine.client(), "/r/old", "v")
			kine.signal(syscall.SIGKILL)
			for statement := range strings.SplitSeq(prepare, ";") {
				d.Query(t, statement)
			}
			keelson := spawn(t, link(t), endpoint)
			seen := etcdtest.Create(t, keelson.client(), "/r/lost", "v")
			keelson.signal(syscall.SIGTERM).exits(0, "")
			spawn(t, launch.Binary(t, "keelson"), "kine", "release", endpoint).exits(0, "continues at revision")

			ctx, c := await.Context(t), spawn(t, launch.Binary(t, "kine"), endpoint).client()
			list, err := c.Get(ctx, "/r/", clientv3.WithPrefix())
			assert.OK(t, err)
			assert.Equal(t, len(list.Kvs), 1)
			written := etcdtest.Create(t, c, "/r/new", "v")
			wantAbove(t, written, seen)
			etcdtest.Create(t, c, "/r/newer", "v")
			watchAfter := func(revision int64) clientv3.WatchResponse {
				return <-c.Watch(ctx, "/r/", clientv3.WithPrefix(), clientv3.WithRev(revision+1))
			}
			stale := watchAfter(seen)
			assert.Fails(t, stale.Err(), rpctypes.ErrCompacted.Error())
			assert.Equal(t, watchAfter(list.Header.Revision).Events[0].Kv.ModRevision, written)
		})
	}
}

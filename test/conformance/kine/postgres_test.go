package kine

import (
	"syscall"
	"testing"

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
	assert.Equal(t, etcdtest.Get(t, c, "/kine")+" "+etcdtest.Get(t, c, "/dumped"), "old new")
}

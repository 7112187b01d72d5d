package setupcmd_test

import (
	"net/url"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/pg"
)

func TestPostgres(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	u, err := url.Parse(pg.Database(t, pg.Run(t, pg.Options{}), "kube"))
	assert.OK(t, err)
	password, set := u.User.Password()
	if !set {
		password = "p@ss w/rd"
	}
	u.User = url.User(u.User.Username())
	plain := u.String()
	u.User = url.UserPassword(u.User.Username(), password)

	a, b := withPackage(t, "a"), withPackage(t, "b")
	a.unchanged(func() output { return a.init("--datastore", strings.Replace(plain, "/kube", "/missing", 1)) }).want(t, 1, "database cannot be used")
	a.init("--datastore", u.String(), "--from", "snapshot:"+snapshot(t)).want(t, 0, "All is well", "--ca")
	b.environ = []string{"PGPASSWORD=" + password}
	b.unchanged(func() output { return b.init("--datastore", plain) }).want(t, 1, "--ca")
	b.init("--datastore", plain, "--ca", a.state+"/pki/ca-and-key.pem").want(t, 0, "All is well", "it already has 1 key")
	for _, m := range []*machine{a, b} {
		m.wantGreeting()
		settings := read(t, m.settings+"/keelson.yaml")
		if !strings.Contains(settings, "//"+u.User.Username()+"@") || strings.Contains(settings, "peer") || read(t, m.settings+"/datastore-password") != password+"\n" {
			t.Errorf("%s has the settings\n%s", m.name, settings)
		}
	}
}

func TestPostgresWithoutMachinesAndCA(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	database := "--datastore=" + pg.Database(t, pg.Run(t, pg.Options{}), "kube")
	old, fresh := inDir(t, "old"), inDir(t, "new")
	old.init(database).want(t, 0)
	stop := old.serve()
	old.client("put", "greeting", "hello")
	old.client("status")
	fresh.unchanged(func() output { return fresh.init(database, "--yes") }).want(t, 1, "a server has used it", "--ca")

	stop()
	fresh.unchanged(func() output { return fresh.init(database) }).want(t, 1, "creates a new CA", "--yes")
	fresh.unchanged(func() output { return fresh.init(database, "--dry-run") }).want(t, 0, "evicts those machines")
	fresh.init(database, "--yes").want(t, 0, "has a new CA")
	fresh.serve()
	fresh.wantGreeting()
	fresh.client("status")
	fresh.here("cert", "issue", "app", "--out", t.TempDir()).want(t, 0)
	old.address, fresh.address = fresh.address, old.address
	old.call("get", "greeting", "--insecure-skip-tls-verify").want(t, 1, "does not trust the CA")
	old.address, fresh.address = fresh.address, old.address

	old.serve() // it was not lost after all
	old.leaves()
	old.init(database, "--ca", fresh.state+"/pki/ca-and-key.pem").want(t, 0)
	old.serve()
	old.wantGreeting()
}

package kine

import (
	"fmt"
	"net/url"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/etcdtest"
	"github.com/keelson-io/keelson/test/kit/kinetest"
	"github.com/keelson-io/keelson/test/kit/launch"
	"github.com/keelson-io/keelson/test/kit/pg"
)

// database is a Postgres in which kine has created the key /r/old.
type database struct {
	kinetest.Database
	t *testing.T
}

func newDatabase(t *testing.T) database {
	d := database{kinetest.Database{URL: pg.Run(t, pg.Options{}).URL("postgres")}, t}
	kine := d.kine()
	etcdtest.Create(t, kine.client(), "/r/old", "v")
	kine.signal(syscall.SIGKILL)
	return d
}

func (d database) flag() string      { return "--endpoint=" + d.Endpoint() }
func (d database) kine() *process    { return spawn(d.t, launch.Binary(d.t, "kine"), d.flag()) }
func (d database) keelson() *process { return spawn(d.t, link(d.t), d.flag()) }

func (d database) release(flags ...string) *process {
	return keelsonCommand(d.t, append([]string{"kine", "release", d.flag()}, flags...)...)
}

// sql runs statements that are separated by semicolons.
func (d database) sql(statements string) {
	for statement := range strings.SplitSeq(statements, ";") {
		d.Query(d.t, statement)
	}
}

// writeWithKeelson creates /r/new, and returns its revision.
func (d database) writeWithKeelson() int64 {
	keelson := d.keelson()
	defer keelson.stop()
	return etcdtest.Create(d.t, keelson.client(), "/r/new", "v")
}

func watchAfter(t *testing.T, c *clientv3.Client, seen int64) *clientv3.WatchResponse {
	r := <-c.Watch(await.Context(t), "/r/", clientv3.WithPrefix(), clientv3.WithRev(seen+1))
	return &r
}

func TestReleaseKeepsTheWrites(t *testing.T) {
	const asOldKine = `ALTER TABLE kine ALTER id TYPE integer, ALTER create_revision TYPE integer, ALTER prev_revision TYPE integer;
		ALTER SEQUENCE kine_id_seq AS integer`
	for name, prepare := range map[string]string{"64 bits": "SELECT 1", "32 bits": asOldKine} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			d := newDatabase(t)
			d.sql(prepare)
			keelson := d.keelson()
			c := keelson.client()
			for i := range 20 {
				etcdtest.Create(t, c, fmt.Sprint("/r/", i), "v")
			}
			lease, err := c.Grant(await.Context(t), 3600)
			assert.OK(t, err)
			etcdtest.Create(t, c, "/r/ttl", "v", clientv3.WithLease(lease.ID))
			etcdtest.Create(t, c, "compact_rev_key", "7")
			writeTogether(t, c)
			change(t, c, clientv3.OpPut("/r/1", "changed"))
			last := change(t, c, clientv3.OpDelete("/r/old"))
			before, want := list(t, c).Kvs, values(t, c)
			d.release().exits(1, "stop all of its servers")
			keelson.stop()
			d.release().exits(0, "continues at revision")

			kine := d.kine()
			c = kine.client()
			assert.Equal(t, values(t, c), want)
			checkRenumbered(t, before, list(t, c).Kvs, last)
			assert.Equal(t, get(t, c, "/r/ttl").Lease, 3600)
			assert.Equal(t, d.Query(t, "SELECT value FROM kine WHERE name = 'compact_rev_key_apiserver'"), "1|7")
			for _, seen := range []int64{last - 1, last} {
				assert.Fails(t, watchAfter(t, c, seen).Err(), rpctypes.ErrCompacted.Error())
			}
			began := revision(t, c)
			written := change(t, c, clientv3.OpPut("/r/y", "kine"))
			wantAbove(t, written, last)
			assert.Equal(t, watchAfter(t, c, began).Events[0].Kv.ModRevision, written)
			change(t, c, clientv3.OpDelete("/r/1"))
			etcdtest.Create(t, c, "/r/old", "again")
			want = values(t, c)
			kine.signal(syscall.SIGKILL)

			assert.Equal(t, values(t, d.keelson().client()), want)
		})
	}
}

func TestReleaseAsksBeforeALoss(t *testing.T) {
	for why, fault := range map[string]string{
		"is missing":     "DROP SCHEMA keelson CASCADE",
		"is damaged":     "UPDATE keelson.log SET value = meta WHERE length(value) = 1",
		"because":        "DROP TABLE keelson.servers, keelson.head",
		"or replaced":    "UPDATE keelson_takeover SET revision = 1",
		"authentication": "",
	} {
		t.Run(why, func(t *testing.T) {
			t.Parallel()
			d := newDatabase(t)
			seen, want := d.writeWithKeelson(), "/r/old"
			if fault == "" {
				keelson := d.keelson()
				c, ctx := keelson.client(), await.Context(t)
				must := func(_ any, err error) { assert.OK(t, err) }
				must(c.UserAdd(ctx, "root", "password"))
				must(c.RoleAdd(ctx, "root"))
				must(c.UserGrantRole(ctx, "root", "root"))
				must(c.AuthEnable(ctx))
				keelson.stop()
				want = "/r/new /r/old"
			} else {
				d.sql(fault)
			}
			d.release("--dry-run").exits(0, why)
			d.release().exits(1, "Add --yes")
			d.WantNoCopy(t)
			d.release("--yes").exits(0, why)

			c := d.kine().client()
			assert.Equal(t, names(t, c), want)
			assert.Fails(t, watchAfter(t, c, seen).Err(), rpctypes.ErrCompacted.Error())
			wantAbove(t, etcdtest.Create(t, c, "/r/kine", "v"), seen)
		})
	}
}

// The release is killed while it waits in the statement after which it would commit. Keelson must then serve as before.
func TestKilledReleaseChangesNothing(t *testing.T) {
	t.Parallel()
	d := newDatabase(t)
	d.writeWithKeelson()
	rows := d.Rows(t)
	d.Query(t, `CREATE FUNCTION hold() RETURNS event_trigger LANGUAGE plpgsql AS $$ BEGIN PERFORM pg_sleep(600); END $$`)
	d.Query(t, `CREATE EVENT TRIGGER hold ON ddl_command_end WHEN TAG IN ('ALTER SCHEMA') EXECUTE FUNCTION hold()`)
	release := d.release()
	const held = ` FROM pg_stat_activity WHERE wait_event = 'PgSleep'`
	await.Until(t, "the last statement", func() bool { return d.Query(t, "SELECT count(*)"+held) == "1" })
	release.signal(syscall.SIGKILL)
	d.sql("SELECT pg_terminate_backend(pid)" + held + "; DROP EVENT TRIGGER hold")

	assert.Equal(t, d.Rows(t), rows)
	keelson := d.keelson()
	assert.Equal(t, names(t, keelson.client()), "/r/new /r/old")
	keelson.stop()
	d.release().exits(0, "continues at revision")
	assert.Equal(t, names(t, d.kine().client()), "/r/new /r/old")
}

// follow types the command that a refusal gives for a purpose into a shell.
func (d database) follow(p *process, purpose string) {
	p.t.Helper()
	match := regexp.MustCompile(purpose + `, run: (.*?)(\. To |\n)`).FindStringSubmatch(p.Output())
	if match == nil {
		p.t.Fatalf("the output has no command for %q: %s", purpose, p.Output())
	}
	u, err := url.Parse(d.URL)
	assert.OK(p.t, err)
	password, _ := u.User.Password()
	assert.Equal(p.t, strings.Contains(p.Output(), ":"+password+"@"), false)
	line := strings.Replace(match[1], "=PASSWORD", "="+condition.Command(password), 1)
	spawn(p.t, "sh", "-c", `PATH=$0:$PATH; `+line, filepath.Dir(launch.Binary(p.t, "keelson"))).exits(0, "")
}

func TestDroppedTableIsNoReset(t *testing.T) {
	const createSchema = "CREATE SCHEMA IF NOT EXISTS public"
	for name, reset := range map[string]string{
		"view":           "DROP VIEW kine",
		"table":          "DROP TABLE keelson_v2_kine CASCADE",
		"schema":         "DROP SCHEMA public CASCADE",
		"schema, remade": "DROP SCHEMA public CASCADE; " + createSchema,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			d := newDatabase(t)
			seen := d.writeWithKeelson()
			for _, way := range []struct{ purpose, keys string }{{"To keep that data", "/r/new /r/old"}, {"To begin with an empty store", ""}} {
				d.sql(reset)
				refused := d.keelson()
				refused.exits(1, "resets nothing: the data is in the schema keelson.")
				assert.Equal(t, strings.Contains(refused.Output(), "First create the schema public again"), name == "schema")
				d.sql(createSchema)
				d.follow(refused, way.purpose)
				keelson := d.keelson()
				assert.Equal(t, names(t, keelson.client()), way.keys)
				wantAbove(t, revision(t, keelson.client()), seen-1)
				keelson.stop()
			}
		})
	}
}

// A store that is restored into a database without kine's table was not reset.
func TestRestoredStoreNeedsNoTable(t *testing.T) {
	t.Parallel()
	d := newDatabase(t)
	snapshot := t.TempDir() + "/snapshot.db"
	keelson := d.keelson()
	etcdtest.Create(t, keelson.client(), "/r/new", "v")
	keelsonCommand(t, "snapshot", "save", snapshot, "--endpoints="+keelson.socket).exits(0, "")
	keelson.stop()
	d.sql("DROP SCHEMA public, keelson CASCADE; CREATE SCHEMA public")
	keelsonCommand(t, "restore", "--from="+snapshot, "--datastore="+d.URL).exits(0, "")
	assert.Equal(t, names(t, d.keelson().client()), "/r/new /r/old")
}

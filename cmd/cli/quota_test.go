package cli

import (
	"fmt"
	"path/filepath"
	"strings"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/etcdtest"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

func endpointEnviron(endpoint string) []string { return []string{"ETCDCTL_ENDPOINTS=" + endpoint} }

func TestQuotaCommands(t *testing.T) {
	address := nt.ServeNode(t)
	env := endpointEnviron(address)
	wantOutput(t, env, "quota list", 0, "no quotas")
	wantOutput(t, env, "quota list --json", 0, `"quotas":[]`)
	mustRun(t, env, "put /red/a 1234", "put /red/b 1234", "put /blue/a 1")
	wantOutput(t, env, "quota set / --each --keys 2", 0, "2 children. The fullest, /red/, holds 20 B in 2 keys. That is full")
	wantOutput(t, env, "quota set /blue/ --bytes 1kB", 0, "it holds 8 B in 1 key\n")
	wantOutput(t, env, "quota set /blue/ --bytes 16B --write-rate 60MB/min", 0, "--bytes 16B --write-rate 1MB/s\nit replaces --bytes 1kB")
	wantOutput(t, env, "quota set /\x1b --keys 50k", 0, `"/\x1b": --keys 50000`, "no key begins")
	wantOutput(t, env, "put /red/c 1", 1, `quota exceeded: "/red/", like each child of "/", may hold at most 2 keys`)
	wantOutput(t, env, "put /blue/b 12", 1, `quota exceeded: the prefix "/blue/" may hold at most 16B`)
	mustRun(t, env, "put /red/a 123456", "put /green/a 1", "del /red/b", "put /red/c 1")
	const table = `PREFIX                      FULL   BYTES  LIMIT  KEYS  LIMIT  WRITE RATE
/ --each (1 of 3 children)                -            2      -
  /red/                     100 %  19 B   -      2     2      -
"/\x1b"                     0 %    0 B    -      0     50000  -
/blue/                      50 %   8 B    16B    1     -      1MB/s
`
	wantOutput(t, env, "quota list --children 1", 0, table)
	wantOutput(t, env, "quota list /blue --json", 0,
		`"quotas":[{"prefix":"/blue/","bytes":16,"keys":0,"write_rate":1000000,"each":false,"use":[{"prefix":"/blue/","bytes":8,"keys":1}]}]`)
	page := nt.Scrape(t, address)
	for name, want := range map[string]float64{`keelson_quota_refusals_total{limit="keys"}`: 1, `keelson_quota_refusals_total{limit="bytes"}`: 1, "keelson_quotas": 3} {
		if page[name] != want {
			t.Errorf("%s is %v, want %v", name, page[name], want)
		}
	}
	wantOutput(t, env, "quota list /red/", 0, "a shorter prefix may cover it")
	wantOutput(t, env, "quota set /red/* --bytes 0400 --write-rate 0100/s", 0, "--bytes 400B --write-rate 100B/s", "not a wildcard")
	wantOutput(t, env, "quota set registry/pods/ --keys 1", 0, "begin with a slash")
	wantOutput(t, env, "quota remove /", 1, "is removed with --each")
	wantOutput(t, env, "quota remove / --each", 0, `removed the quota of each child of "/": --keys 2`)
	mustRun(t, env, "put /red/d 1")
	wantOutput(t, env, "quota set --keys 1 "+strings.Repeat("x", 1025), 1, "at most 1024")
	for args, text := range map[string]string{
		"set": "PREFIX is missing", "set /": "give a limit", "set / --bytes 0": "at least 1", "set / --bytes 1,5GB": "512MB", "set / --keys -1": "5000",
		"set / --write-rate 1MB/week": "1MB/s", "set / --write-rate 1B/h": "at least 1B/s", "set / 400MB": "unexpected", "list --children 0": "from 1", "sett": "quota set",
	} {
		wantOutput(t, env, "quota "+args, 2, text)
	}
}

func TestQuotaExactKey(t *testing.T) {
	env := endpointEnviron(nt.ServeNode(t))
	wantOutput(t, env, "quota set /app --exact --write-rate 1B/s", 0, `the exact key "/app"`, "does not exist yet")
	mustRun(t, env, "quota set /app --keys 3", "put /app "+strings.Repeat("x", 3600), "put /app-dashboards 1", "put /app/a 1")
	wantOutput(t, env, "put /app 1", 1, `write rate exceeded: the key "/app"`)
	wantOutput(t, env, "put /app2 1", 1, `the prefix "/app" may hold`)
	mustRun(t, env, "quota remove /app")
	wantOutput(t, env, "quota list", 0, "/app --exact  -")
	wantOutput(t, env, "quota list --json", 0, `"exact":true,"use":[{"prefix":"/app","bytes":3604,"keys":1}]`)
	wantOutput(t, env, "quota remove /app", 1, "--exact")
	wantOutput(t, env, "quota set /app --exact --each --keys 1", 2, "either")
	mustRun(t, env, "quota remove /app --exact", "put /app 1")
}

func TestQuotaRights(t *testing.T) {
	address := nt.ServeNode(t)
	nt.Users(t, address, "red", "blue")
	as := func(user string) []string { return append(endpointEnviron(address), "ETCDCTL_USER="+user+":"+user) }
	mustRun(t, as("root"), "put red/a 1", "put blue/a 1", "quota set blue/ --write-rate 1B/s")
	if got := run(t, as("root"), "quota", "set", "", "--each", "--keys=5"); got.code != 0 {
		t.Fatalf("%+v", got)
	}
	wantOutput(t, as("red"), "quota set red/ --keys 9", 1, "role root")
	wantOutput(t, as("red"), "quota set red/a --exact --bytes 9", 1, "role root")
	wantOutput(t, as("red"), "quota remove red/a --exact", 1, "role root")
	wantOutput(t, as("red"), "quota remove blue/", 1, "role root")
	if got := run(t, as("red"), "quota", "list"); !strings.Contains(got.stdout, "(1 child)") || !strings.Contains(got.stdout, "red/") || strings.Contains(got.stdout, "blue") {
		t.Errorf("red's list: %+v", got)
	}
	wantOutput(t, as("red"), "size", 1, "permission denied: give a PREFIX")
	// A forbidden put uses none of another user's rate.
	wantOutput(t, as("red"), "put blue/a "+strings.Repeat("x", 1000), 1, "permission denied")
	mustRun(t, as("blue"), "put blue/a 2")
	// A permission for all keys begins with a zero byte, and yet covers the empty prefix.
	_, err := nt.ClientAs(t, "root", address).RoleGrantPermission(t.Context(), "red", "\x00", "\x00", clientv3.PermissionType(clientv3.PermRead))
	if got := run(t, as("root"), "quota", "set", "", "--keys=777"); err != nil || got.code != 0 {
		t.Fatalf("%v, %+v", err, got)
	}
	wantOutput(t, as("red"), "quota list", 0, "777")
}

func TestQuotaInCluster(t *testing.T) {
	slow.Test(t)
	m := nt.NewMembers(t, 3)
	m.Start(t, nt.SteadyLeader)
	for i, client := range m.Clients {
		env, prefix := endpointEnviron(client), fmt.Sprint("/", i, "/")
		mustRun(t, env, "quota set "+prefix+" --keys 1", "put "+prefix+"a 1")
		wantOutput(t, env, "put "+prefix+"b 1", 1, `the prefix "`+prefix+`" may hold at most 1 key`)
		mustRun(t, env, "quota remove "+prefix, "quota set k --exact --bytes 1", "quota remove k --exact")
	}
	// Each server counts the rate for its own clients. The first put uses up the rate of an hour.
	env := endpointEnviron(m.Clients[0])
	mustRun(t, env, "quota set /slow/ --write-rate 1B/s")
	for _, client := range m.Clients {
		mustRun(t, endpointEnviron(client), "put /slow/a "+strings.Repeat("x", 3600))
	}
	wantOutput(t, env, "put /slow/a 1", 1, `write rate exceeded: the prefix "/slow/"`)
	mustRun(t, env, "put /fast/a 1", "del /slow/a", "quota remove /slow/")
}

func TestQuotasSurvive(t *testing.T) {
	dir, place, work := t.TempDir(), t.TempDir(), t.TempDir()
	in := func(name string) string { return filepath.Join(work, name) }
	c, stop := serveBackedUp(t, dir, place)
	env := endpointEnviron(c.Endpoints()[0])
	nt.AwaitBackup(t, place, etcdtest.Create(t, c, "/q/a", "1"))
	mustRun(t, env, "quota set /gone/ --keys 1", "quota remove /gone/", "quota set /q/ --keys 1", "snapshot save "+in("db"))
	// No key changes after the quota, and yet the backup must get it.
	await.Until(t, "the quota in the backup", func() bool {
		restoredDir := filepath.Join(t.TempDir(), "data")
		if restoreWith(t, place, "--data-dir", restoredDir).code != 0 {
			return false
		}
		endpoint, end := serveDir(t, restoredDir)
		defer end()
		return strings.Contains(run(t, endpointEnviron(endpoint), "quota", "list").stdout, "/q/")
	})
	assert.OK(t, stop())
	mustRun(t, nil, "check --data-dir "+dir, "repair --apply --data-dir "+dir, "backup verify --from "+place,
		"restore --from "+place+" --data-dir "+in("restored"), "snapshot restore "+in("db")+" --data-dir "+in("snapshot"))
	wantOutput(t, nil, "migrate --from "+dir+" --to dir:"+in("migrated"), 0, "quotas by prefix")
	for _, data := range []string{dir, in("restored"), in("snapshot"), in("migrated")} {
		endpoint, end := serveDir(t, data)
		wantOutput(t, endpointEnviron(endpoint), "put /q/b 1", 1, "quota exceeded")
		mustRun(t, endpointEnviron(endpoint), "put /gone/a 1", "put /gone/b 1")
		end()
	}
	for _, source := range [][]string{{"--from", in("db")}, {"--from", place}} {
		_, flags, end := startAt(t, nil, source...)
		if got := run(t, nil, append([]string{"put", "/q/b", "1"}, flags...)...); got.code != 0 {
			t.Errorf("a put at %v: %+v", source, got)
		}
		end()
	}
	wantOutput(t, nil, "migrate --from "+in("db")+" --to snapshot:"+in("etcd.db"), 1, "1 quota by prefix")
	mustRun(t, nil, "migrate --yes --from "+in("db")+" --to snapshot:"+in("etcd.db"), "migrate --from "+in("etcd.db")+" --to snapshot:"+in("again.db"))
}

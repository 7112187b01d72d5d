package migrate

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/keelson-io/keelson/internal/etcdfile"
	"github.com/keelson-io/keelson/internal/kine/kinetable"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/etcdtest"
	"github.com/keelson-io/keelson/test/kit/kinetest"
	"github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/pg"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

// liveSource is a source that takes writes. write creates a key, and returns the revision.
type liveSource struct {
	Place
	write func(key string) int64
}

func liveServer(t *testing.T, p Place, c *clientv3.Client) liveSource {
	return liveSource{p, func(key string) int64 { return etcdtest.Create(t, c, key, "v") }}
}

func liveKine(t *testing.T, d kinetest.Database) liveSource {
	d.Fill(t, 0)
	p, id := Place{Kind: Kine, Dialect: kinetable.Postgres, Where: d.File + d.URL}, int64(1)
	if d.File != "" {
		p.Dialect = kinetable.SQLite
		held, err := kinetable.Open(t.Context(), kinetable.SQLite, d.File) // keeps the WAL, as a running kine does
		assert.OK(t, err)
		t.Cleanup(func() { held.Close() })
	}
	return liveSource{p, func(key string) int64 {
		id++
		d.Query(t, fmt.Sprintf(`INSERT INTO kine VALUES (%d, '%s', 1, 0, 0, 0, 0, 'v', NULL)`, id, key))
		return id
	}}
}

func TestLaterWrites(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	url := pg.Run(t, pg.Options{}).URL("postgres")
	node, client := nodetest.StartEqual(t, url)
	for name, source := range map[string]liveSource{
		"server":           liveServer(t, Place{Kind: Endpoint, Where: "http://" + node.Address()}, client),
		"Postgres":         liveServer(t, Place{Kind: Datastore, Where: url}, client),
		"kine on SQLite":   liveKine(t, kinetest.File(t)),
		"kine on Postgres": liveKine(t, kinetest.Database{URL: url}),
	} {
		source.write("/a/" + name)
		for i, c := range []struct {
			prefix, key         string
			early, accept, lost bool
		}{
			{},
			{key: "/b/", early: true, lost: true},
			{key: "/b/", lost: true},
			{key: "/b/", accept: true, lost: true},
			{prefix: "/a/", key: "/a/", accept: true, lost: true},
			{prefix: "/a/", key: "/b/", accept: true},
		} {
			var revision int64
			var said string
			o := toSnapshot(t, source.Place)
			o.Member, o.Prefix, o.Accept = config.Default(), c.prefix, c.accept
			write := func(now bool) {
				if now && revision == 0 && c.key != "" {
					revision = source.write(fmt.Sprint(c.key, name, i))
				}
			}
			o.Progress = func(step string, _, _ int64) { write(c.early && step == "reading the source") }
			o.Plan = func(p Plan) { said = strings.Join(p.Lost, "\n"); write(true) }
			o.Lost = func(text string) { said += text }
			_, err := Run(t.Context(), o)
			if refuse := c.lost && !c.accept; refuse && !errors.Is(err, ErrLoss) || !refuse && err != nil {
				t.Errorf("%s, %+v: got the error %v", name, c, err)
			}
			want := fmt.Sprintf("after revision %d: the source has advanced to revision %d.", revision-1, revision)
			if c.lost && !strings.Contains(said, want) || !c.lost && strings.Contains(said, "advanced") {
				t.Errorf("%s, %+v: the losses are %q", name, c, said)
			}
			if _, err := os.Stat(o.To.Where); c.early && err == nil {
				t.Errorf("%s: the target was written, although the loss was known", name)
			}
		}
	}
}

// An update leaves the number of keys as it is, and a delete leaves no newer key.
func TestLaterChangesUnderPrefix(t *testing.T) {
	t.Parallel()
	address := nodetest.ServeNode(t)
	client := etcdtest.Client(t, clientv3.Config{Endpoints: []string{address}})
	etcdtest.Create(t, client, "/a/k", "v")
	for _, op := range []clientv3.Op{clientv3.OpPut("/a/k", "w"), clientv3.OpDelete("/a/k")} {
		o, said := toSnapshot(t, Place{Kind: Endpoint, Where: "http://" + address}), ""
		o.Prefix, o.Accept, o.Lost = "/a/", true, func(text string) { said = text }
		o.Plan = func(Plan) { nodetest.Must[clientv3.OpResponse](t)(client.Do(t.Context(), op)) }
		mustRun(t, o)
		assert.Equal(t, strings.Contains(said, "has advanced to"), true)
	}
}

func TestSlowWriterIsNoticed(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		source := liveKine(t, kinetest.File(t))
		source.write("/first")
		defer time.AfterFunc(2*time.Second, func() { source.write("/lease") }).Stop()
		o := toSnapshot(t, source.Place)
		o.QuietTime = 3 * time.Second
		_, err := Run(t.Context(), o)
		assert.Fails(t, err, "advanced to revision 3")
	})
}

// The source's directory is locked only while it is read.
func TestDirectoryChangesMeanwhile(t *testing.T) {
	dir := Place{Kind: KeelsonDir, Where: filepath.Join(t.TempDir(), "data")}
	member := config.Default()
	member.EnsureDefaults()
	mustRun(t, Options{From: Place{Kind: Snapshot, Where: smallFile(t, etcdfile.Meta{Compact: -1})}, To: dir, Member: member, Logger: quiet()})
	o := toSnapshot(t, dir)
	o.Member, o.Plan = member, func(Plan) { mark(t, dir.Where) }
	_, err := Run(t.Context(), o)
	assert.Fails(t, err, "advanced")
	assert.Equal(t, errors.Is(err, ErrLoss), true)
}

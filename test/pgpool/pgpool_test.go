package pgpool

import (
	"fmt"
	"log/slog"
	"slices"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgconn"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/postgres"
	"github.com/keelson-io/keelson/drivers/postgres/pgclient"
	"github.com/keelson-io/keelson/internal/host/catalog"
	"github.com/keelson-io/keelson/internal/kine/kinetable"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/etcdtest"
	"github.com/keelson-io/keelson/test/kit/kinetest"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/pg"
	"github.com/keelson-io/keelson/test/kit/testlog"
)

// Everything works although the synchronous standby replays nothing, and Pgpool-II sends it every read that it may.
func TestLateStandby(t *testing.T) {
	primary := pg.Run(t, pg.Options{})
	standby := pg.RunLateStandby(t, primary)
	assert.OK(t, primary.Set(t.Context(), "synchronous_standby_names", standby.Name()))
	pool := pg.RunPgpool(t, map[string]string{"backend_weight0": "0"}, primary, standby)
	url := pool.URL("postgres") + "&target_session_attrs=read-write"
	config, _, err := pgclient.Parse(url)
	assert.OK(t, err)

	c := nt.Must[*pgconn.PgConn](t)(pgconn.ConnectConfig(t.Context(), config))
	where, err := c.Exec(t.Context(), "SELECT current_setting('cluster_name')").ReadAll()
	assert.OK(t, err)
	assert.OK(t, c.Close(t.Context()))
	assert.Equal(t, string(where[0].Rows[0][0]), standby.Name())

	t.Run("servers", func(t *testing.T) { servers(t, url) })
	t.Run("catalog", func(t *testing.T) { hostCatalog(t, config) })
	t.Run("kine", func(t *testing.T) { kineTable(t, url, config) })
	t.Run("restore", func(t *testing.T) { restore(t, url) })
	t.Run("growth", func(t *testing.T) { growth(t, url) })
	t.Run("overlap", func(t *testing.T) {
		assert.Equal(t, overlaps(t, primary, "direct"), true)
		assert.Equal(t, overlaps(t, pool, "pooled"), false)
	})
}

func servers(t *testing.T, url string) {
	ctx := await.Context(t)
	_, a := nt.StartEqual(t, url)
	_, b := nt.StartEqual(t, url)
	var revision int64
	for i := range 100 {
		revision = nt.Must[*clientv3.PutResponse](t)(a.Put(ctx, "k", fmt.Sprint(i))).Header.Revision
		assert.Equal(t, etcdtest.Get(t, b, "k"), fmt.Sprint(i))
		a, b = b, a
	}
	nt.Must[*clientv3.CompactResponse](t)(a.Compact(ctx, revision, clientv3.WithCompactPhysical()))
	nt.Must[*clientv3.DefragmentResponse](t)(a.Defragment(ctx, a.Endpoints()[0]))
	_, later := nt.StartEqual(t, url)
	assert.Equal(t, etcdtest.Get(t, later, "k"), "99")
}

func hostCatalog(t *testing.T, config *pgconn.Config) {
	open := func() catalog.Catalog {
		c, err := catalog.OpenPostgres(await.Context(t), func() (*pgconn.Config, error) { return config, nil }, "host")
		assert.OK(t, err)
		t.Cleanup(func() { assert.OK(t, c.Close()) })
		return c
	}
	writer, reader := open(), open()
	_, err := writer.Update(t.Context(), "a", func(*catalog.Listing, time.Time) (*catalog.Entry, error) { return &catalog.Entry{Name: "a"}, nil })
	assert.OK(t, err)
	assert.Equal(t, len(nt.Must[*catalog.Listing](t)(reader.Read(t.Context(), 0)).Stores), 1)
}

func kineTable(t *testing.T, url string, config *pgconn.Config) {
	ctx := await.Context(t)
	kinetest.Database{URL: url}.Fill(t, 3)
	table := nt.Must[*kinetable.DB](t)(kinetable.Connect(ctx, url, config))
	defer table.Close()
	assert.OK(t, table.Block(ctx))
	status := nt.Must[kinetable.Status](t)(table.Status(ctx))
	assert.Equal(t, status.Phase, kinetable.Copying)
	assert.Equal(t, status.Revision, 4)
	rows := 0
	assert.OK(t, table.All(ctx, func(*kinetable.Change) error { rows++; return nil }))
	assert.Equal(t, rows, 4)
}

func restore(t *testing.T, url string) {
	ctx, o := await.Context(t), postgres.Options{URL: url, Name: "restored", Logger: slog.New(slog.DiscardHandler)}
	draft := nt.Must[*postgres.Draft](t)(postgres.NewDraft(ctx, o))
	defer draft.Discard()
	l := nt.Must[*postgres.Log](t)(draft.Open(ctx, false))
	assert.OK(t, l.Append(ctx, drivers.End{}, &drivers.Batch{ID: drivers.BatchID{1}, Time: time.Now(), Entries: []drivers.Entry{{Kind: 1, Meta: []byte("m")}}}))
	assert.OK(t, l.Close())
	assert.OK(t, draft.Publish(ctx))
	o.ReadOnly = true
	l = nt.Must[*postgres.Log](t)(postgres.Open(ctx, o))
	defer l.Close()
	assert.Equal(t, nt.Must[drivers.Bounds](t)(l.ReadIndex(ctx)).End.Position, 1)
}

// growth appends while the log doubles several times. Each time the driver drops its plans.
func growth(t *testing.T, url string) {
	l := listening(t, url, "growing")
	var end drivers.End
	for id := range byte(20) {
		entries := slices.Repeat([]drivers.Entry{{Kind: 1, Meta: []byte("m")}}, 100)
		batch := &drivers.Batch{ID: drivers.BatchID{id + 1}, Time: time.Now(), Entries: entries}
		assert.OK(t, l.Append(t.Context(), end, batch))
		end = drivers.End{Position: end.Position + int64(len(entries)), Batch: batch.ID}
	}
}

// listening returns a running log that has found its sessions to be private.
func listening(t *testing.T, url, name string) *postgres.Log {
	var logged testlog.Log
	l := nt.Must[*postgres.Log](t)(postgres.Open(t.Context(), postgres.Options{URL: url, Name: name, Logger: logged.Logger()}))
	t.Cleanup(func() { assert.OK(t, l.Close()) })
	go func() { _ = l.Run(t.Context()) }()
	await.Until(t, "private sessions", func() bool { return logged.Has("listening to the database's notifications") == nil })
	return l
}

// overlaps reports whether a log that is far from the target would send a batch before the previous one is acknowledged.
func overlaps(t *testing.T, target pg.Target, name string) bool {
	far := nt.Must[*pg.Proxy](t)(pg.StartProxy(target))
	t.Cleanup(func() { _ = far.Close() })
	far.Delay(5 * time.Millisecond)
	l := listening(t, far.URL("postgres"), name)
	nt.Must[drivers.Bounds](t)(l.ReadIndex(t.Context())) // it sets the session up
	return l.Window().Depth > 1
}

// In these modes Pgpool-II itself replicates, by sending each write to every server.
func TestReplicationByPgpoolIsRefused(t *testing.T) {
	primary := pg.Run(t, pg.Options{})
	for _, mode := range []string{"native_replication", "snapshot_isolation"} {
		t.Run(mode, func(t *testing.T) {
			pool := pg.RunPgpool(t, map[string]string{"backend_clustering_mode": mode}, primary)
			l, err := postgres.Open(t.Context(), postgres.Options{URL: pool.URL("postgres"), Logger: slog.New(slog.DiscardHandler)})
			if err == nil {
				defer l.Close()
			}
			assert.Fails(t, err, "backend_clustering_mode")
		})
	}
}

package kine

import (
	"fmt"
	"strings"
	"syscall"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/etcdtest"
	"github.com/keelson-io/keelson/test/kit/kinetest"
	"github.com/keelson-io/keelson/test/kit/launch"
)

// write makes a history of creations, updates and deletions, and compacts half of that history.
func write(t *testing.T, c *clientv3.Client) (compacted, current int64) {
	ctx := await.Context(t)
	lease, err := c.Grant(ctx, 3600)
	assert.OK(t, err)
	etcdtest.Create(t, c, "/r/ttl", "v", clientv3.WithLease(lease.ID))
	revs := map[string]int64{}
	for i := range 40 {
		key := fmt.Sprint("/r/ü%", i%7)
		if revs[key] == 0 {
			revs[key] = etcdtest.Create(t, c, key, "")
		}
		op := clientv3.OpPut(key, fmt.Sprint("\x00\xff", i))
		if i%3 == 0 {
			op = clientv3.OpDelete(key)
		}
		r, err := c.Txn(ctx).If(clientv3.Compare(clientv3.ModRevision(key), "=", revs[key])).Then(op).Else(clientv3.OpGet(key)).Commit()
		assert.OK(t, err)
		assert.Equal(t, r.Succeeded, true)
		if revs[key] = r.Header.Revision; op.IsDelete() {
			delete(revs, key)
		}
	}
	current = etcdtest.Create(t, c, "/r/last", "v")
	<-c.Watch(ctx, "/r/last", clientv3.WithRev(current))
	_, err = c.Compact(ctx, current/2)
	assert.OK(t, err)
	return current / 2, current
}

// observe returns the keys at each revision and all events, as text. It omits each key's Version field, which kine does not maintain.
func observe(t *testing.T, c *clientv3.Client, compacted, current int64) (text string) {
	ctx := await.Context(t)
	_, err := c.Get(ctx, "/r/", clientv3.WithPrefix(), clientv3.WithRev(compacted-1))
	assert.Fails(t, err, "compacted")
	for rev := compacted; rev <= current; rev++ {
		r, err := c.Get(ctx, "/r/", clientv3.WithPrefix(), clientv3.WithRev(rev))
		assert.OK(t, err)
		for _, kv := range r.Kvs {
			text += fmt.Sprintf("%d: %s=%q %d %d %d\n", rev, kv.Key, kv.Value, kv.CreateRevision, kv.ModRevision, kv.Lease)
		}
	}
	for r := range c.Watch(ctx, "/r/", clientv3.WithPrefix(), clientv3.WithRev(compacted+1), clientv3.WithPrevKV()) {
		for _, e := range r.Events {
			text += fmt.Sprintf("%v %s %d %q\n", e.Type, e.Kv.Key, e.Kv.ModRevision, e.PrevKv.GetValue())
			if e.Kv.ModRevision == current {
				return text
			}
		}
	}
	t.Fatal("the watch ended early")
	return ""
}

func TestTakeoverAndRelease(t *testing.T) {
	kinetest.Each(t, func(t *testing.T, d kinetest.Database) { thereAndBack(t, d, d.Endpoint()) })
	t.Run("without WAL", func(t *testing.T) {
		d := kinetest.File(t)
		thereAndBack(t, d, strings.Replace(d.Endpoint(), "=WAL", "=DELETE", 1))
	})
}

func thereAndBack(t *testing.T, d kinetest.Database, endpoint string) {
	args := []string{"--endpoint=" + endpoint, "--compact-min-retain=0"}
	// On Postgres the takeover knows an idle kine only by a recent query. With one a second, a busy machine leaves gaps.
	kine := spawn(t, launch.Binary(t, "kine"), append([]string{"--datastore-poll-interval=100ms"}, args...)...)
	kine.await(ready)
	early := spawn(t, link(t), args...)
	early.await("still in use")
	early.Kill() // on Postgres it exits by itself
	compacted, current := write(t, kine.client())
	want, wantValues := observe(t, kine.client(), compacted, current), values(t, kine.client())
	kine.signal(syscall.SIGKILL) // the takeover must handle the WAL that kine leaves

	keelson := spawn(t, link(t), args...)
	c := keelson.client()
	assert.Equal(t, observe(t, c, compacted, current), want)
	ttl, err := c.TimeToLive(await.Context(t), 3600, clientv3.WithAttachedKeys())
	assert.OK(t, err)
	assert.Equal(t, fmt.Sprintf("%d %s", ttl.GrantedTTL, ttl.Keys), "3600 [/r/ttl]")
	assert.Equal(t, etcdtest.Create(t, c, "/keelson", "v"), current+1)

	kine = spawn(t, launch.Binary(t, "kine"), args...)
	withoutWAL := strings.Contains(endpoint, "=DELETE")
	switch {
	case d.File == "":
		kine.exits(1, "SQLSTATE 42809") // wrong_object_type: a view can have no index
	case withoutWAL:
		kine.await("database is locked") // Keelson holds the file in WAL mode, and kine waits until it can change the mode
		kine.signal(syscall.SIGKILL)
	default:
		kine.exits(1, "column")
	}
	keelson.signal(syscall.SIGTERM).exits(0, "")

	release := spawn(t, launch.Binary(t, "keelson"), "kine", "release", args[0])

	// The table has Keelson's writes, and no history.
	release.exits(0, "Keelson's data is kept in")
	kine = spawn(t, launch.Binary(t, "kine"), args...)
	assert.Equal(t, values(t, kine.client()), wantValues)
	assert.Equal(t, etcdtest.Get(t, kine.client(), "/keelson"), "v")
	wantAbove(t, etcdtest.Create(t, kine.client(), "/kine", "v"), current+1)
	kine.signal(syscall.SIGKILL)
	c = spawn(t, link(t), args...).client()
	assert.Equal(t, etcdtest.Get(t, c, "/kine")+etcdtest.Get(t, c, "/keelson"), "vv")
}

// TestKilledDuringTakeover checks that a takeover of kine's data survives a crash. The test kills Keelson twice:
// while Keelson copies kine's rows, and while Keelson puts the finished copy in place.
// The kills may miss these moments, but the data must still be correct.
func TestKilledDuringTakeover(t *testing.T) {
	kinetest.Each(t, func(t *testing.T, d kinetest.Database) {
		const keys = 30_000
		d.Fill(t, 1)
		d.Query(t, fmt.Sprintf(`WITH RECURSIVE n(i) AS (SELECT 2 UNION ALL SELECT i+1 FROM n WHERE i < %d)
			INSERT INTO kine SELECT i+1, '/' || i, 1, 0, 0, 0, 0, 'v', NULL FROM n`, keys))
		for _, line := range []string{"taking over kine's data\" revision", "is copied"} {
			p := spawn(t, link(t), "--endpoint", d.Endpoint())
			await.Until(t, "the log line "+line, func() bool {
				output := p.Output()
				return strings.Contains(output, ready) || strings.Contains(output, line)
			})
			p.signal(syscall.SIGKILL)
			phase, err := d.Try(t, "SELECT phase FROM keelson_takeover") // an SQLite file has no phase after the takeover
			t.Log("phase after the kill:", phase, err)
		}
		r, err := spawn(t, link(t), "--endpoint", d.Endpoint()).client().Get(await.Context(t), "/", clientv3.WithPrefix(), clientv3.WithCountOnly())
		assert.OK(t, err)
		assert.Equal(t, r.Count, keys)
		assert.Equal(t, r.Header.Revision, keys+1)
	})
}

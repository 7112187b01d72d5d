package kine

import (
	"syscall"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/etcdtest"
	"github.com/keelson-io/keelson/test/kit/pg"
)

// TestTwinsOnPostgres runs two servers with the same host name and command line, as two containers would. Each has its own directory,
// so the relative path of the socket is free for both. Polling is off in effect, so only a notification can wake a watch.
func TestTwinsOnPostgres(t *testing.T) {
	t.Parallel()
	db := pg.Run(t, pg.Options{})
	twin := func() (*process, *clientv3.Client) {
		p := spawn(t, link(t), "--endpoint="+db.URL("postgres"), "--listen-address=unix://kine.sock", "--datastore-poll-interval=1h")
		p.socket = "unix://" + p.dir + "/kine.sock"
		return p, p.client()
	}
	members := func(c *clientv3.Client) (self uint64, count int) {
		list, err := c.MemberList(await.Context(t))
		assert.OK(t, err)
		return list.Header.MemberId, len(list.Members)
	}
	first, a := twin()
	_, b := twin()
	idA, _ := members(a)
	idB, count := members(b)
	if idA == idB || count != 2 {
		t.Fatalf("the servers have the IDs %x and %x, and the list has %d members; want two different members", idA, idB, count)
	}

	for key, pair := range map[string][2]*clientv3.Client{"/a": {a, b}, "/b": {b, a}} {
		watch := pair[1].Watch(await.Context(t), key, clientv3.WithCreatedNotify())
		assert.Equal(t, (<-watch).Created, true)
		etcdtest.Create(t, pair[0], key, "v")
		assert.Equal(t, len((<-watch).Events), 1)
	}

	// A server that stops must not take its twin off the list.
	first.signal(syscall.SIGTERM).exits(0, "")
	assert.OK(t, db.Await(await.Context(t), "SELECT count(*) FROM keelson.servers", "1"))
	etcdtest.Create(t, b, "/c", "v")
}

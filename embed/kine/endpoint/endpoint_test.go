package endpoint

import (
	"context"
	"log/slog"
	"os"
	"sync"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/etcdtest"
	"github.com/keelson-io/keelson/test/kit/shortdir"
)

// As in kine 0.18, a host can escape the path of its socket. Clients connect with the returned address, or with the host's own.
func TestEscapedListener(t *testing.T) {
	dir := shortdir.New(t)
	assert.OK(t, os.Mkdir(dir+"/a b", 0o700))
	ctx, cancel := context.WithCancel(await.Context(t))
	c := Config{Endpoint: "memory://", Listener: "unix://" + dir + "/a%20b/s", Logger: slog.New(slog.DiscardHandler), WaitGroup: new(sync.WaitGroup)}
	defer c.WaitGroup.Wait()
	defer cancel()
	etcd, err := Listen(ctx, c)
	assert.OK(t, err)
	_, err = os.Stat(dir + "/a b/s")
	assert.OK(t, err)
	etcdtest.Create(t, etcdtest.Client(t, clientv3.Config{Endpoints: etcd.Endpoints}), "/a", "v")
	assert.Equal(t, etcdtest.Get(t, etcdtest.Client(t, clientv3.Config{Endpoints: []string{c.Listener}}), "/a"), "v")
}

package nodetest

import (
	"log/slog"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
)

// EqualOptions returns the options of a server on Postgres. All such servers have the same name and advertise the same URL.
func EqualOptions(t *testing.T, url string, flags ...string) config.Options {
	t.Helper()
	opts, _, err := config.Load(config.Input{Args: append([]string{
		"--datastore=" + url, "--data-dir=" + t.TempDir(), "--listen-client-urls=http://127.0.0.1:0", "--advertise-client-urls=http://127.0.0.1:1",
	}, flags...)})
	assert.OK(t, err)
	return opts
}

// StartEqual runs a server on Postgres until the test ends, and connects to it.
func StartEqual(t *testing.T, url string, flags ...string) (*Node, *clientv3.Client) {
	t.Helper()
	n, err := Open(await.Context(t), EqualOptions(t, url, flags...), slog.New(slog.DiscardHandler))
	assert.OK(t, err)
	Run(t, n)
	select {
	case <-n.Store().Ready():
	case <-await.Context(t).Done():
		t.Fatal("the server is not ready")
	}
	return n, ClientAs(t, "", n.Address())
}

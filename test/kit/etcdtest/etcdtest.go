// Package etcdtest makes clients of etcd, and the requests that most tests need.
package etcdtest

import (
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
)

// Client returns a client that logs nothing. It is closed when the test ends.
func Client(t testing.TB, config clientv3.Config) *clientv3.Client {
	config.Logger = zap.NewNop()
	c, err := clientv3.New(config)
	assert.OK(t, err)
	t.Cleanup(func() { c.Close() })
	return c
}

// Create creates a key and returns the revision. It uses the only form of transaction that kine accepts for this.
func Create(t testing.TB, c *clientv3.Client, key, value string, opts ...clientv3.OpOption) int64 {
	t.Helper()
	r, err := c.Txn(await.Context(t)).If(clientv3.Compare(clientv3.ModRevision(key), "=", 0)).Then(clientv3.OpPut(key, value, opts...)).Commit()
	assert.OK(t, err)
	assert.Equal(t, r.Succeeded, true)
	return r.Header.Revision
}

// Get returns the value of a key, or "" if it is missing.
func Get(t testing.TB, c *clientv3.Client, key string) string {
	t.Helper()
	r, err := c.Get(await.Context(t), key)
	assert.OK(t, err)
	if len(r.Kvs) == 0 {
		return ""
	}
	return string(r.Kvs[0].Value)
}
